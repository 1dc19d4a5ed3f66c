// node with-pg.js INVOICE CUSTOMER AMOUNT
import pg from "pg";

const pool = new pg.Pool({ connectionString: process.env.DATABASE_URL });

async function bill(id, customer, amount) {
  // Not pool.query(): the whole transaction needs one connection.
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    const event = { type: "invoice.created", invoice: id, amount };
    await client.query(
      "SELECT webhooks.webhook_publish_json($1, $2::jsonb, tenant => $3, idempotency_key => $4)",
      [event.type, JSON.stringify(event), customer, `created-${id}`],
    );
    await client.query(
      "INSERT INTO invoices (id, customer, amount) VALUES ($1, $2, $3) ON CONFLICT DO NOTHING",
      [id, customer, amount],
    );
    await client.query("COMMIT");
  } catch (error) {
    await client.query("ROLLBACK");
    throw error;
  } finally {
    client.release();
  }
}

const [id, customer, amount] = process.argv.slice(2);
await bill(id, customer, Number(amount)).finally(() => pool.end());
