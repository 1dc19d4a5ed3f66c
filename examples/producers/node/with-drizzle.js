// node with-drizzle.js CUSTOMER AMOUNT
import { eq, sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { integer, pgTable, serial, text } from "drizzle-orm/pg-core";

const customers = pgTable("customers", { id: text().primaryKey(), credit: integer() });
const invoices = pgTable("invoices", { id: serial().primaryKey(), customer: text(), amount: integer() });
const db = drizzle(process.env.DATABASE_URL);

function bill(customer, amount) {
  return db.transaction(async (tx) => {
    const [invoice] = await tx.insert(invoices).values({ customer, amount }).returning();
    const event = { type: "invoice.created", invoice: invoice.id, amount };
    // On tx, not db, which would use another connection and commit at once.
    await tx.execute(sql`SELECT webhook_publish_json(
      ${event.type}, ${JSON.stringify(event)}::jsonb,
      tenant => ${customer}, idempotency_key => ${`invoice-${invoice.id}`})`);
    const credit = sql`${customers.credit} - ${amount}`;
    await tx.update(customers).set({ credit }).where(eq(customers.id, customer));
  });
}

await bill(process.argv[2], Number(process.argv[3])).finally(() => db.$client.end());
