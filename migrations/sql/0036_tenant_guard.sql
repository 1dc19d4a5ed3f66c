CREATE OR REPLACE FUNCTION webhook_keep_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF OLD.tenant IS NOT NULL AND NEW.tenant IS DISTINCT FROM OLD.tenant THEN
        RAISE EXCEPTION 'the tenant of a subscription cannot be changed'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_is_fixed';
    END IF;
    IF TG_OP = 'UPDATE' AND OLD.tenant IS NULL AND NEW.tenant IS NOT NULL THEN
        NEW.tenant_since := fencepost_now();
    END IF;
    IF NEW.tenant <> '*' THEN
        IF OLD.tenant IS NULL THEN   -- in a later edit, this would wait for a removal that waits for this row
            INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
        END IF;
        NEW.tenant_patterns := coalesce(nullif(NEW.event_type_patterns, '{}'), NEW.tenant_patterns);
        NEW.event_type_patterns := '{}';
    END IF;
    RETURN NEW;
END $$;

-- Version 0.2 would ignore a tenant's pause and limits, and let its endpoints reach the operator's networks. So tenants'
-- subscriptions store max_in_flight negated, and 0 for no limit: that version's claim never finds room for them.
-- Read the limit as nullif(abs(max_in_flight), 0).
CREATE OR REPLACE FUNCTION webhook_negate_limit() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    NEW.max_in_flight := -abs(coalesce(NEW.max_in_flight, 0));
    RETURN NEW;
END $$;

-- That claim applies a limit only where there is a flow row, so these subscriptions keep theirs when removed.
CREATE OR REPLACE FUNCTION webhook_keep_flow() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.tenant <> '*' OR NEW.removed_at IS NULL
       AND (NEW.ordered OR NEW.max_in_flight IS NOT NULL OR NEW.rate_limit_per_second IS NOT NULL) THEN
        INSERT INTO webhook_flows (subscription_id) VALUES (NEW.id) ON CONFLICT (subscription_id) DO NOTHING;
    ELSE
        DELETE FROM webhook_flows WHERE subscription_id = NEW.id;
    END IF;
    IF NEW.ordered AND (TG_OP = 'INSERT' OR NOT OLD.ordered) THEN
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0));
        UPDATE webhook_deliveries SET is_ordered = true
         WHERE subscription_id = NEW.id AND NOT is_ordered
           AND current_state IN ('ENCRYPTED', 'RETRIED', 'LEASED', 'ATTEMPTED');
    END IF;
    RETURN NULL;
END $$;

UPDATE webhook_subscriptions SET max_in_flight = max_in_flight WHERE tenant <> '*';

DROP TRIGGER webhook_tenants_limits ON webhook_tenants;
DROP FUNCTION webhook_restate_limits();
