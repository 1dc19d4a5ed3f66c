DO $$
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_incidents AS SELECT * FROM %I.webhook_incidents i
                     WHERE i.tenant = fencepost_tenant()', (current_schemas(false))[2]);

    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_alerts AS
        SELECT r.id, r.kind, r.subscription_id, r.value, r.since, r.seen_at, r.opened_at, r.closed_at,
               CASE WHEN r.kind = 'subscription.paused' THEN fencepost_pause_reason(s.id, r.note) ELSE r.note END AS note,
               r.closed_because
          FROM %I.webhook_alerts r
          JOIN webhook_subscriptions s ON s.id = r.subscription_id AND (s.tenant_since IS NULL OR r.since >= s.tenant_since)
        $view$, (current_schemas(false))[2]);
END $$;
