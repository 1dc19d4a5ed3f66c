-- What claims remember about a tenant. As with webhook_flows, a claim locks the row to apply the tenant's limits.
CREATE TABLE webhook_tenant_flows (
    tenant      text COLLATE "C" PRIMARY KEY REFERENCES webhook_tenants ON DELETE CASCADE,
    version     bigint NOT NULL DEFAULT 0,
    tokens      double precision NOT NULL DEFAULT 1,
    refilled_at timestamptz NOT NULL DEFAULT fencepost_now(),
    served      uuid   -- the tenant's next turn starts after this subscription
) WITH (fillfactor = 50);
GRANT SELECT, UPDATE (version, tokens, refilled_at, served) ON webhook_tenant_flows TO fencepost_worker;

CREATE FUNCTION webhook_add_tenant_flow() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_tenant_flows (tenant) VALUES (NEW.id);
    RETURN NULL;
END $$;
CREATE TRIGGER webhook_tenants_flow AFTER INSERT ON webhook_tenants
    FOR EACH ROW EXECUTE FUNCTION webhook_add_tenant_flow();

-- Version 0.2 would ignore a tenant's pause and limits. While it has any, its subscriptions store max_in_flight negated,
-- and 0 for no limit: that version's claim never finds room for them. Read the limit as nullif(abs(max_in_flight), 0).
CREATE FUNCTION webhook_negate_limit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF OLD.tenant IS NULL THEN   -- a concurrent pause would not see this row
        INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
        PERFORM FROM webhook_tenants t WHERE t.id = NEW.tenant FOR SHARE;
    END IF;
    SELECT CASE WHEN (t.paused_reason, t.max_in_flight, t.rate_limit_per_second) IS NULL THEN nullif(abs(NEW.max_in_flight), 0)
                ELSE -abs(coalesce(NEW.max_in_flight, 0)) END
      INTO NEW.max_in_flight
      FROM webhook_tenants t WHERE t.id = NEW.tenant;
    RETURN NEW;
END $$;

CREATE FUNCTION webhook_restate_limits() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    UPDATE webhook_subscriptions SET max_in_flight = max_in_flight WHERE tenant = NEW.id AND removed_at IS NULL;
    RETURN NULL;
END $$;
CREATE TRIGGER webhook_tenants_limits AFTER UPDATE OF paused_reason, max_in_flight, rate_limit_per_second ON webhook_tenants
    FOR EACH ROW EXECUTE FUNCTION webhook_restate_limits();
REVOKE ALL ON FUNCTION webhook_add_tenant_flow(), webhook_negate_limit(), webhook_restate_limits() FROM PUBLIC;

ALTER TABLE webhook_subscriptions
    DROP CONSTRAINT webhook_subscriptions_max_in_flight_check,
    ADD CONSTRAINT webhook_subscriptions_max_in_flight_check
        CHECK (max_in_flight > 0 OR coalesce(tenant, '*') <> '*');
CREATE TRIGGER webhook_subscriptions_limit BEFORE INSERT OR UPDATE OF tenant, max_in_flight ON webhook_subscriptions
    FOR EACH ROW WHEN (NEW.tenant <> '*') EXECUTE FUNCTION webhook_negate_limit();
CREATE OR REPLACE TRIGGER webhook_subscriptions_flow
    AFTER INSERT OR UPDATE OF tenant, max_in_flight, rate_limit_per_second, ordered, removed_at ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_flow();

-- The subscriptions that can have deliveries without a tenant. The claim uses it to jump over all others.
CREATE INDEX webhook_subscriptions_unowned ON webhook_subscriptions (id)
    WHERE coalesce(tenant, '*') = '*' OR tenant_since IS NOT NULL;
