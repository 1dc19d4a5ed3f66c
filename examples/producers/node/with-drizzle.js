// node with-drizzle.js INVOICE CUSTOMER AMOUNT
import { sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { integer, pgTable, text } from "drizzle-orm/pg-core";

const invoices = pgTable("invoices", { id: text().primaryKey(), customer: text(), amount: integer() });
const db = drizzle(process.env.DATABASE_URL);

function bill(id, customer, amount) {
  return db.transaction(async (tx) => {
    const event = { type: "invoice.created", invoice: id, amount };
    // On tx, not db, which would use another connection and commit at once.
    await tx.execute(sql`SELECT webhooks.webhook_publish_json(
      ${event.type}, ${JSON.stringify(event)}::jsonb,
      tenant => ${customer}, idempotency_key => ${`created-${id}`})`);
    await tx.insert(invoices).values({ id, customer, amount }).onConflictDoNothing();
  });
}

const [id, customer, amount] = process.argv.slice(2);
await bill(id, customer, Number(amount)).finally(() => db.$client.end());
