DO $$
BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_events AS
        SELECT id, event_type, content_type, payload_bytes, idempotency_key, '' AS node, sealed_by, erased_at, created_at, traceparent,
               tenant, only_subscription_id, written_in, tracestate
          FROM %1$I.webhook_events e
         WHERE tenant = fencepost_tenant()
           AND (only_subscription_id IS NULL OR (SELECT true FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id))
           AND (event_type <> ALL ((SELECT webhook_closed_types(fencepost_tenant()))::text[])
                OR (SELECT bool_or(d.tenant = e.tenant) FROM %1$I.webhook_deliveries d WHERE d.event_id = e.id))
        $view$, (current_schemas(false))[2]);
END $$;
