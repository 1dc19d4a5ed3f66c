// A receiver in Node: `npm install`, then `node node_receiver.js 8000` in this folder.
//
// Set DATABASE_URL to a database with the tables from tables.py, and WEBHOOK_SECRETS to the
// signing secrets, separated by spaces.
"use strict";

const { createServer } = require("node:http");
const { buffer } = require("node:stream/consumers");
const { Pool } = require("pg");
const { Webhook, WebhookVerificationError } = require("standardwebhooks");

const webhooks = process.env.WEBHOOK_SECRETS.split(" ").map((secret) => new Webhook(secret));
const pool = new Pool({ connectionString: process.env.DATABASE_URL });
pool.on("error", (error) => console.error("a connection ended:", error.message));

// If another transaction is handling the same event, this waits for it to commit or roll back.
const ONCE = `
  INSERT INTO webhook_inbox AS inbox (endpoint, webhook_id) VALUES ($1, $2)
      ON CONFLICT (endpoint, webhook_id) DO UPDATE
     SET requests = inbox.requests + 1, last_at = clock_timestamp()
  RETURNING inbox.requests = 1
        AND NOT EXISTS (SELECT FROM webhook_inbox WHERE endpoint = '' AND webhook_id = $2) AS is_first`;

// Return the event if one of our secrets signed it. This needs the raw body; in Express, use
// express.raw({ type: "*/*" }).
function verify(body, headers) {
  for (const webhook of webhooks.slice(1)) {
    try {
      return webhook.verify(body, headers);
    } catch {} // try the next secret
  }
  return webhooks[0].verify(body, headers);
}

// Handle an event exactly once: the inbox record and the effect commit together.
async function receive(id, event) {
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    const { rows } = await client.query(ONCE, ["payments", id]); // each endpoint has its own name
    if (rows[0].is_first) await act(client, event);
    await client.query("COMMIT");
    client.release();
  } catch (error) {
    client.release(true); // closing the connection rolls back
    throw error;
  }
}

// Apply the event, in the same transaction as its inbox record.
async function act(client, event) {
  if (!event.type) throw new Error("the event does not name its type");
  if (event.type === "invoice.paid")
    await client.query("INSERT INTO payments VALUES ($1, $2)", [event.invoice, event.amount]);
}

const server = createServer(async (request, response) => {
  try {
    const event = verify(await buffer(request), request.headers);
    await receive(request.headers["webhook-id"], event);
    response.writeHead(204).end();
  } catch (error) {
    const isRefused = error instanceof WebhookVerificationError;
    if (!isRefused) console.error(error);
    response.writeHead(isRefused ? 401 : 500).end(isRefused ? error.message : "");
  }
});
server.listen(Number(process.argv[2]), "127.0.0.1");
