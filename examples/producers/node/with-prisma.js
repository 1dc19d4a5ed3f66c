// npx prisma generate && node with-prisma.js INVOICE CUSTOMER AMOUNT
import { PrismaPg } from "@prisma/adapter-pg";
import { PrismaClient } from "@prisma/client";

const adapter = new PrismaPg({ connectionString: process.env.DATABASE_URL });
const prisma = new PrismaClient({ adapter });

function bill(id, customer, amount) {
  return prisma.$transaction(async (tx) => {
    const event = { type: "invoice.created", invoice: id, amount };
    // On tx, not prisma, which would use another connection and commit at once.
    await tx.$executeRaw`SELECT webhooks.webhook_publish_json(
      ${event.type}, ${JSON.stringify(event)}::jsonb,
      tenant => ${customer}, idempotency_key => ${`created-${id}`})`;
    await tx.invoice.upsert({ where: { id }, create: { id, customer, amount }, update: {} });
  });
}

const [id, customer, amount] = process.argv.slice(2);
await bill(id, customer, Number(amount)).finally(() => prisma.$disconnect());
