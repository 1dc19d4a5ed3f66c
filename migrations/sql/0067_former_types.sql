-- An event is matched with the types that a subscription had when it was published, however late it is fanned out.
-- They are part of the row, so that the nodes of a fleet get them with every copy.
ALTER TABLE webhook_subscriptions
    ADD COLUMN types_since timestamptz,   -- set once they have been changed
    ADD COLUMN former_types jsonb;        -- the last 20, oldest first: "patterns", and "until" in seconds since 1970

-- Fan-out's search for subscriptions without a tenant, or for all, whose types are newer than an event.
CREATE INDEX webhook_subscriptions_retyped ON webhook_subscriptions (types_since)
    WHERE types_since IS NOT NULL AND tenant_patterns IS NULL;

-- By its name it fires after webhook_subscriptions_tenant, which decides the column that has the patterns.
CREATE FUNCTION webhook_keep_former_types() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
DECLARE
    patterns CONSTANT text[] := OLD.event_type_patterns || OLD.tenant_patterns;
BEGIN
    IF patterns <> NEW.event_type_patterns || NEW.tenant_patterns THEN
        NEW.types_since := fencepost_now();
        NEW.former_types := CASE WHEN jsonb_array_length(OLD.former_types) >= 20 THEN OLD.former_types - 0
                                 ELSE coalesce(OLD.former_types, '[]') END
                            || jsonb_build_object('patterns', patterns, 'until', extract(epoch FROM NEW.types_since));
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_keep_former_types FROM PUBLIC;

CREATE TRIGGER webhook_subscriptions_types BEFORE UPDATE OF event_type_patterns, tenant_patterns ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_former_types();

-- Whether the former types of a moment match. As in fan-out, only a pattern that names Fencepost's own events matches these.
CREATE FUNCTION fencepost_took_type(former_types jsonb, moment timestamptz, event_type text) RETURNS boolean
    LANGUAGE plpgsql STABLE PARALLEL SAFE COST 10
    AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM jsonb_array_elements_text((
                   SELECT f.was -> 'patterns' FROM jsonb_array_elements(former_types) WITH ORDINALITY AS f(was, place)
                    WHERE (f.was -> 'until')::numeric > extract(epoch FROM moment) ORDER BY f.place LIMIT 1)) AS p(pattern)
         WHERE event_type LIKE p.pattern AND (event_type NOT LIKE 'fencepost.%' OR p.pattern LIKE 'fencepost.%'));
END $$;

-- Before a subscription's copy is written. It counts from its creation, or from when this node heard of it if the owner's clock
-- is ahead. What was fanned out within a second of the edit may have come before its answer, and is not taken for missed.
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
