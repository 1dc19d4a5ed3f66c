-- A row has the tenant of its deliveries, so none from before its subscription was given to the tenant.
CREATE VIEW webhook_outcomes AS
SELECT * FROM webhook_outcomes o
 WHERE o.tenant = fencepost_tenant() AND (SELECT true FROM webhook_subscriptions s WHERE s.id = o.subscription_id);

DO $$ BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_rollup_progress AS
                    SELECT as_of, begun_at, summed_upto, expired_upto, outcomes_since FROM %I.webhook_rollup_progress',
                   (current_schemas(false))[2]);
END $$;
