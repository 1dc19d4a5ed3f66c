class Invoice < ActiveRecord::Base
  after_create do
    Invoice.connection.execute(Invoice.sanitize_sql([
      "SELECT webhooks.webhook_publish_json('invoice.created', ?::jsonb, ?)", { invoice: id }.to_json, "created-#{id}"
    ]))
  end
end
