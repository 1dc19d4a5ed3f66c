// npx prisma generate && node with-prisma.js CUSTOMER AMOUNT
import { PrismaPg } from "@prisma/adapter-pg";
import { PrismaClient } from "@prisma/client";

const adapter = new PrismaPg({ connectionString: process.env.DATABASE_URL });
const prisma = new PrismaClient({ adapter });

function bill(customer, amount) {
  return prisma.$transaction(async (tx) => {
    const invoice = await tx.invoice.create({ data: { customer, amount } });
    const event = { type: "invoice.created", invoice: invoice.id, amount };
    // On tx, not prisma, which would use another connection and commit at once.
    await tx.$executeRaw`SELECT webhook_publish_json(
      ${event.type}, ${JSON.stringify(event)}::jsonb,
      tenant => ${customer}, idempotency_key => ${`invoice-${invoice.id}`})`;
    await tx.customer.update({ where: { id: customer }, data: { credit: { decrement: amount } } });
  });
}

await bill(process.argv[2], Number(process.argv[3])).finally(() => prisma.$disconnect());
