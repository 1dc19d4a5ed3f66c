ALTER TABLE webhook_subscriptions
    ADD COLUMN stop_cause text,
    ADD COLUMN off_periods jsonb;

UPDATE webhook_subscriptions s
   SET stop_cause = CASE
           WHEN s.paused_at = s.created_at THEN 'configuration'
           WHEN (SELECT o.tenant FROM webhook_operator_actions o
                  WHERE o.target = s.id::text AND o.action = 'subscription.pause' AND o.outcome = 'done'
                  ORDER BY o.id DESC LIMIT 1) IS NOT NULL THEN 'customer'
           WHEN s.paused_reason = 'the endpoint answered 410 Gone' THEN 'gone'
           WHEN starts_with(s.paused_reason, 'failing without one success since ') THEN 'failing'
           ELSE 'operator' END
 WHERE s.state = 'paused' OR (SELECT true FROM webhook_notices n WHERE n.subscription_id = s.id AND n.kind = 'paused');

UPDATE webhook_subscriptions s
   SET off_periods = (
       SELECT jsonb_agg(jsonb_build_object('since', p.since, 'until', p.until, 'event_types', s.event_types) ORDER BY p.since)
         FROM (SELECT coalesce(lag(f.until) OVER (ORDER BY f.until), s.created_at) AS since, f.until, f.was_off
                 FROM (SELECT to_timestamp((was -> 'until')::numeric) AS until, was -> 'patterns' ? '(off)' AS was_off
                         FROM jsonb_array_elements(s.former_types) AS was) f
               UNION ALL
               SELECT s.off_at, NULL, s.off_at IS NOT NULL) p
        WHERE p.was_off)
 WHERE s.off_at IS NOT NULL OR s.former_types @> '[{"patterns": ["(off)"]}]';

CREATE FUNCTION webhook_guess_stop_cause() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    NEW.stop_cause := CASE
        WHEN current_user = 'fencepost_tenant' THEN 'customer'
        WHEN NEW.paused_at = NEW.created_at THEN 'configuration'
        WHEN current_user = 'fencepost_dashboard' THEN 'operator'
        WHEN NEW.paused_reason = 'the endpoint answered 410 Gone' THEN 'gone'
        WHEN starts_with(NEW.paused_reason, 'failing without one success since ') THEN 'failing'
        ELSE 'operator' END;
    RETURN NEW;
END $$;

-- Triggers fire in the order of their names, so webhook_subscriptions_off sees this one's cause.
CREATE TRIGGER webhook_subscriptions_cause BEFORE UPDATE OF state, off_at ON webhook_subscriptions
    FOR EACH ROW
    WHEN (NEW.state = 'paused' AND NEW.stop_cause IS NOT DISTINCT FROM OLD.stop_cause
          AND (NEW.state, NEW.off_at) IS DISTINCT FROM (OLD.state, OLD.off_at))
    EXECUTE FUNCTION webhook_guess_stop_cause();

CREATE OR REPLACE FUNCTION webhook_keep_off() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.state = 'active' THEN
        NEW.off_at := NULL;
    ELSIF OLD.state = 'active' AND NEW.off_when_gone AND NEW.stop_cause = 'gone' THEN
        NEW.off_at := NEW.paused_at;
    END IF;
    IF NEW.off_at IS NOT NULL THEN
        NEW.event_type_patterns := '{(off)}';   -- no event type has parentheses
    ELSIF OLD.off_at IS NOT NULL THEN
        NEW.event_type_patterns := fencepost_patterns(NEW.event_types);
    END IF;
    RETURN NEW;
END $$;

CREATE FUNCTION webhook_keep_off_periods() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
DECLARE
    -- The fan-out goes by types_since when a subscription is turned on.
    changed_at CONSTANT timestamptz := CASE WHEN OLD.off_at IS NULL THEN NEW.off_at
                                            WHEN NEW.off_at IS NULL THEN NEW.types_since
                                            ELSE fencepost_now() END;
BEGIN
    IF OLD.off_at IS NOT NULL THEN
        NEW.off_periods := jsonb_set(NEW.off_periods, '{-1, until}', to_jsonb(changed_at));
    END IF;
    IF NEW.off_at IS NOT NULL THEN
        NEW.off_periods := coalesce(NEW.off_periods, '[]')
                           || jsonb_build_object('since', changed_at, 'until', NULL, 'event_types', NEW.event_types);
    END IF;
    RETURN NEW;
END $$;

-- It fires after webhook_subscriptions_types.
CREATE TRIGGER webhook_subscriptions_was_off BEFORE UPDATE OF state, off_at, event_types ON webhook_subscriptions
    FOR EACH ROW
    WHEN (NEW.off_at IS DISTINCT FROM OLD.off_at OR (NEW.off_at IS NOT NULL AND NEW.event_types <> OLD.event_types))
    EXECUTE FUNCTION webhook_keep_off_periods();

-- A fleet's node may store the cause of a worker's stop, and reports it to the owner.
DO $$
BEGIN
    IF EXISTS (SELECT FROM pg_trigger WHERE tgrelid = 'webhook_subscriptions'::regclass AND tgname = 'webhook_fleet_guard') THEN
        CREATE OR REPLACE TRIGGER webhook_fleet_guard BEFORE INSERT OR UPDATE OR DELETE ON webhook_subscriptions
            FOR EACH ROW WHEN (current_user <> 'fencepost_owner')
            EXECUTE FUNCTION webhook_guard_copy('state', 'stop_cause', 'paused_reason', 'paused_at', 'updated_at');
    END IF;
END $$;

CREATE OR REPLACE FUNCTION webhook_take_report(relation text, id uuid, learned jsonb) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
#variable_conflict use_variable
BEGIN
    CASE relation
    WHEN 'webhook_subscriptions' THEN
        UPDATE webhook_subscriptions s
           SET state = 'paused', stop_cause = coalesce(r.stop_cause, s.stop_cause), paused_reason = r.paused_reason,
               paused_at = r.paused_at, updated_at = fencepost_now()
          FROM jsonb_populate_record(NULL::webhook_subscriptions, learned) r
         WHERE s.id = id AND s.state = 'active' AND r.state = 'paused'
           AND s.config_version = r.config_version AND s.resumed_at IS NOT DISTINCT FROM r.resumed_at;
    WHEN 'webhook_api_tokens' THEN
        UPDATE webhook_api_tokens k SET last_used_at = greatest(k.last_used_at, (learned ->> 'last_used_at')::timestamptz) WHERE k.id = id;
    WHEN 'webhook_tenant_tokens' THEN
        UPDATE webhook_tenant_tokens k SET last_used_at = greatest(k.last_used_at, (learned ->> 'last_used_at')::timestamptz) WHERE k.id = id;
    WHEN 'webhook_sessions' THEN
        UPDATE webhook_sessions s SET last_seen_at = greatest(s.last_seen_at, (learned ->> 'last_seen_at')::timestamptz) WHERE s.id = id;
    END CASE;
END $$;
