-- These two no longer delete from webhook_failing_subscriptions, so that the next release can drop it.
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
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION webhook_copy_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    NEW.erased_at := CASE WHEN NEW.removed_at = OLD.removed_at THEN OLD.erased_at END;
    IF NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL THEN
        UPDATE webhook_replays SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR filter -> 'tenant' = jsonb_build_array(NEW.id));
        UPDATE webhook_discards SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR filter -> 'tenant' = jsonb_build_array(NEW.id));
    END IF;
    -- A node that catches up can get a removal and the next creation at once. The removal's scan must end before new events come.
    IF NEW.removed_at IS NULL AND OLD.removed_at IS NOT NULL THEN
        UPDATE webhook_removals r SET last_id = NULL WHERE r.tenant = NEW.id AND r.last_id IS NOT NULL;
        IF FOUND THEN
            INSERT INTO webhook_erasures (event_id, tenant)
            SELECT e.id, e.tenant FROM webhook_events e WHERE e.tenant = NEW.id AND e.erased_at IS NULL ON CONFLICT DO NOTHING;
            DELETE FROM webhook_tenant_idempotency_keys k WHERE k.tenant = NEW.id;
            UPDATE webhook_events e SET idempotency_key = NULL WHERE e.tenant = NEW.id AND e.idempotency_key IS NOT NULL;
        END IF;
    END IF;
    RETURN NEW;
END $$;
