-- An event that is addressed to an operator's subscription is not the tenant's to see, nor is what leads to it.
-- Other views depend on these, so they are replaced in place, with the tables named by their schema.
DO $$
DECLARE
    name text;
BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_events AS
        SELECT id, event_type, content_type, payload_bytes, idempotency_key, '' AS node, sealed_by, erased_at, created_at, traceparent,
               tenant, only_subscription_id, written_in
          FROM %I.webhook_events e
         WHERE tenant = fencepost_tenant()
           AND (only_subscription_id IS NULL OR (SELECT true FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id))
        $view$, (current_schemas(false))[2]);
    FOREACH name IN ARRAY '{webhook_reference_hashes, webhook_tenant_idempotency_keys, webhook_tenant_outbox, webhook_outboxes}'::text[] LOOP
        EXECUTE format('CREATE OR REPLACE VIEW %1$I AS SELECT * FROM %2$I.%1$I r
                         WHERE tenant = fencepost_tenant() AND (SELECT true FROM webhook_events e WHERE e.id = r.event_id)',
                       name, (current_schemas(false))[2]);
    END LOOP;
END $$;
