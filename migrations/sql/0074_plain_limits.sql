-- From here on, max_in_flight is written as it is given. The next revision converts the stored values.
DROP TRIGGER webhook_subscriptions_limit ON webhook_subscriptions;
DROP TRIGGER webhook_subscriptions_negated_flow ON webhook_subscriptions;
DROP FUNCTION webhook_negate_limit();

CREATE FUNCTION webhook_keep_bodies() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    NEW.keeps_bodies := true;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_keep_bodies() FROM PUBLIC;
CREATE TRIGGER webhook_subscriptions_bodies BEFORE INSERT OR UPDATE OF transform ON webhook_subscriptions
    FOR EACH ROW WHEN (NEW.transform IS NOT NULL) EXECUTE FUNCTION webhook_keep_bodies();

CREATE OR REPLACE FUNCTION webhook_keep_flow() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.removed_at IS NULL AND (NEW.ordered OR NEW.max_in_flight IS NOT NULL OR NEW.rate_limit_per_second IS NOT NULL) THEN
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

CREATE OR REPLACE FUNCTION webhook_copy_subscription() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
DECLARE
    -- A repair can bring several edits at once.
    edited_at CONSTANT timestamptz := CASE TG_OP WHEN 'INSERT' THEN NEW.created_at ELSE least(NEW.updated_at, (
        SELECT to_timestamp(min((f -> 'until')::numeric)) FROM jsonb_array_elements(NEW.former_types) f
         WHERE f -> 'until' > coalesce(OLD.former_types -> -1 -> 'until', '0'))) END;
    -- Not webhook_holds: a repair copies the mark first.
    told_at CONSTANT timestamptz := (SELECT min(e.told_at) FROM webhook_edits e WHERE e.kind = 'events' AND e.subject = NEW.id::text
                                        AND e.mark >= extract(epoch FROM edited_at) * 1000000);
    heard_at CONSTANT timestamptz := coalesce(told_at, fencepost_now());
    is_late CONSTANT boolean := heard_at > edited_at + interval '1 second';
BEGIN
    -- The owner is migrated last. Until then it sends limits negated, and 0 for none.
    NEW.max_in_flight := nullif(abs(NEW.max_in_flight), 0);
    IF TG_OP = 'INSERT' AND EXISTS (SELECT FROM webhook_subscriptions s WHERE s.id = NEW.id) THEN
        RETURN NEW;   -- a repair, which goes on to update the row
    END IF;
    IF (NEW.event_type_patterns, NEW.former_types, NEW.tenant)
       IS DISTINCT FROM (OLD.event_type_patterns, OLD.former_types, OLD.tenant) OR NEW.tenant_patterns <> OLD.tenant_patterns THEN
        DELETE FROM webhook_late_subscriptions l WHERE l.subscription_id = NEW.id AND l.last_id IS NULL;
        INSERT INTO webhook_late_subscriptions (subscription_id, since, last_id)
        SELECT NEW.id, CASE WHEN is_late THEN edited_at ELSE heard_at END, '00000000-0000-0000-0000-000000000000'
         WHERE is_late OR told_at IS NOT NULL OR EXISTS (SELECT FROM webhook_late_subscriptions l WHERE l.subscription_id = NEW.id)
            ON CONFLICT (subscription_id) DO UPDATE SET last_id = excluded.last_id;
    END IF;
    NEW.created_at := coalesce(OLD.created_at, least(NEW.created_at, heard_at));
    IF NEW.types_since IS NOT NULL THEN
        NEW.types_since := CASE WHEN NEW.former_types = OLD.former_types THEN OLD.types_since ELSE least(NEW.types_since, fencepost_now()) END;
    END IF;
    IF NEW.tenant_since IS NOT NULL THEN
        NEW.tenant_since := coalesce(OLD.tenant_since, heard_at);
    END IF;
    NEW.updated_at := CASE WHEN NEW.config_version = OLD.config_version THEN greatest(NEW.updated_at, OLD.updated_at)
                           ELSE fencepost_now() END;
    IF NEW.resumed_at IS DISTINCT FROM OLD.resumed_at THEN
        DELETE FROM webhook_failing_subscriptions f WHERE f.subscription_id = NEW.id;
    END IF;
    RETURN NEW;
END $$;
