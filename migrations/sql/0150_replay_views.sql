DO $$
DECLARE
    tables CONSTANT text := (current_schemas(false))[2];
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_replays AS SELECT * FROM %I.webhook_replays
                     WHERE tenant = fencepost_tenant() WITH CHECK OPTION', tables);
    EXECUTE format('CREATE OR REPLACE VIEW webhook_replay_parts AS SELECT * FROM %I.webhook_replay_parts
                     WHERE subscription_id IN (SELECT id FROM webhook_subscriptions) AND fencepost_owns_replay(replay_id)
                      WITH CHECK OPTION', tables);
    EXECUTE format('CREATE OR REPLACE VIEW webhook_started_replays AS SELECT * FROM %I.webhook_started_replays r
                     WHERE (SELECT true FROM webhook_subscriptions s WHERE s.id = r.subscription_id)', tables);
END $$;
