-- Other views depend on the first two, so they are replaced in place. Tables are named with their schema.
DO $$
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_incidents AS SELECT * FROM %I.webhook_incidents i
                     WHERE i.tenant = fencepost_tenant()', (current_schemas(false))[2]);
    -- A customer does not learn the names of operators.
    EXECUTE format('CREATE OR REPLACE VIEW webhook_incident_steps AS
                    SELECT s.incident_id, s.at, s.kind, s.note, CASE WHEN s.is_by_customer THEN s.actor END AS actor, s.is_by_customer
                      FROM %I.webhook_incident_steps s
                     WHERE (SELECT true FROM webhook_incidents i WHERE i.id = s.incident_id)', (current_schemas(false))[2]);
    EXECUTE format('CREATE VIEW webhook_started_replays AS SELECT * FROM %I.webhook_started_replays r
                     WHERE (SELECT true FROM webhook_subscriptions s WHERE s.id = r.subscription_id)', (current_schemas(false))[2]);
END $$;
