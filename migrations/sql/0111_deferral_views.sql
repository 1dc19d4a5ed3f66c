-- Other views depend on the first two, so they are replaced in place. Tables are named with their schema.
DO $$
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_deliveries AS SELECT * FROM %I.webhook_deliveries
                     WHERE tenant = fencepost_tenant() WITH CHECK OPTION', (current_schemas(false))[2]);
    EXECUTE format('CREATE OR REPLACE VIEW webhook_incidents AS SELECT * FROM %I.webhook_incidents i
                     WHERE i.tenant = fencepost_tenant()', (current_schemas(false))[2]);
    EXECUTE format('CREATE VIEW webhook_down_endpoints AS
                    SELECT e.subscription_id, e.incident_id, e.down_since, e.probed_at FROM %I.webhook_down_endpoints e
                     WHERE (SELECT true FROM webhook_incidents i WHERE i.id = e.incident_id)', (current_schemas(false))[2]);
END $$;
