-- Other views depend on this one, so it is replaced in place, with the table named by its schema.
DO $$
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_subscriptions AS SELECT * FROM %I.webhook_subscriptions
                     WHERE tenant = fencepost_tenant() WITH CHECK OPTION', (current_schemas(false))[2]);
END $$;
