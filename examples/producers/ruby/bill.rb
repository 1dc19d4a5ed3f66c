# ruby bill.rb INVOICE CUSTOMER AMOUNT
require "active_record"

ActiveRecord::Base.establish_connection(ENV.fetch("DATABASE_URL"))

class Invoice < ActiveRecord::Base; end

def bill(id, customer, amount)
  # In a model, use after_create, which runs inside the transaction. after_commit does not.
  Invoice.transaction do
    event = { type: "invoice.created", invoice: id, amount: amount }
    # execute, because the query cache could answer a repeated select_value.
    Invoice.connection.execute(Invoice.sanitize_sql([
      "SELECT webhooks.webhook_publish_json(?, ?::jsonb, tenant => ?, idempotency_key => ?)",
      event[:type], event.to_json, customer, "created-#{id}"
    ]))
    Invoice.create_with(customer: customer, amount: amount).find_or_create_by!(id: id)
  end
end

bill(ARGV[0], ARGV[1], Integer(ARGV[2]))
