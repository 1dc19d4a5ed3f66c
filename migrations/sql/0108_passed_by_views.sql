-- The view has the name of the one that it reads, so that is named with its schema.
DO $$
BEGIN
    EXECUTE format('CREATE VIEW webhook_published_events AS SELECT * FROM %I.webhook_published_events e
                     WHERE e.tenant = fencepost_tenant()
                       AND (e.only_subscription_id IS NULL
                            OR (SELECT true FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id))',
                   (current_schemas(false))[2]);
END $$;
