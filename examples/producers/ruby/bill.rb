# ruby bill.rb CUSTOMER AMOUNT
require "active_record"

ActiveRecord::Base.establish_connection(ENV.fetch("DATABASE_URL"))

class Customer < ActiveRecord::Base; end

class Invoice < ActiveRecord::Base
  # Not after_commit: after_create runs inside the transaction.
  after_create do
    event = { type: "invoice.created", invoice: id, amount: amount }
    # execute, because the query cache could answer a repeated select_value.
    self.class.connection.execute(self.class.sanitize_sql([
      "SELECT webhook_publish_json(?, ?::jsonb, tenant => ?, idempotency_key => ?)",
      event[:type], event.to_json, customer, "invoice-#{id}"
    ]))
  end
end

def bill(customer, amount)
  Invoice.transaction do
    Invoice.create!(customer: customer, amount: amount)
    Customer.update_counters(customer, credit: -amount)
  end
end

bill(ARGV[0], Integer(ARGV[1]))
