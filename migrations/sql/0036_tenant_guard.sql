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
        IF OLD.tenant IS NULL THEN   -- in a later edit, this would wait for a pause that waits for this row
            INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
        END IF;
        NEW.tenant_patterns := coalesce(nullif(NEW.event_type_patterns, '{}'), NEW.tenant_patterns);
        NEW.event_type_patterns := '{}';
    END IF;
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION webhook_negate_limit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF OLD.tenant IS NULL THEN   -- a concurrent pause would not see this row
        PERFORM FROM webhook_tenants t WHERE t.id = NEW.tenant FOR SHARE;
    END IF;
    SELECT CASE WHEN (t.paused_reason, t.max_in_flight, t.rate_limit_per_second) IS NULL THEN nullif(abs(NEW.max_in_flight), 0)
                ELSE -abs(coalesce(NEW.max_in_flight, 0)) END
      INTO NEW.max_in_flight
      FROM webhook_tenants t WHERE t.id = NEW.tenant;
    RETURN NEW;
END $$;

-- Its name must sort after webhook_subscriptions_tenant, which adds the tenant's row.
ALTER TRIGGER webhook_subscriptions_limit ON webhook_subscriptions RENAME TO webhook_subscriptions_tenant_limit;
