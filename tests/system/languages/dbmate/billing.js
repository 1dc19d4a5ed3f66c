export async function bill(client, id) {
  await client.query("INSERT INTO invoices VALUES ($1)", [id]);
  await client.query("SELECT webhooks.webhook_publish_json('invoice.created', $1)", [{ invoice: id }]);
}
