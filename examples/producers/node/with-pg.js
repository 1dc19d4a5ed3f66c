// node with-pg.js CUSTOMER AMOUNT
import pg from "pg";

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });

async function bill(customer, amount) {
  // Not pool.query(): the whole transaction needs one connection.
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    const { rows: [invoice] } = await client.query(
      "INSERT INTO invoices (customer, amount) VALUES ($1, $2) RETURNING id",
      [customer, amount],
    );
    const event = { type: "invoice.created", invoice: invoice.id, amount };
    await client.query(
      "SELECT webhook_publish_json($1, $2::jsonb, tenant => $3, idempotency_key => $4)",
      [event.type, JSON.stringify(event), customer, `invoice-${invoice.id}`],
    );
    await client.query("UPDATE customers SET credit = credit - $1 WHERE id = $2", [amount, customer]);
    await client.query("COMMIT");
  } catch (error) {
    await client.query("ROLLBACK");
    throw error;
  } finally {
    client.release();
  }
}

await bill(process.argv[2], Number(process.argv[3])).finally(() => pool.end());
