ALTER TABLE webhook_deliveries
    ADD COLUMN deferred_for text,
    ADD COLUMN deferred_from timestamptz,
    ADD COLUMN deferred_until timestamptz,
    ADD COLUMN first_due_at timestamptz;

ALTER TABLE webhook_incidents
    ADD COLUMN outage_since timestamptz,
    ADD COLUMN outage_failures integer NOT NULL DEFAULT 0,
    ADD COLUMN outage_events integer NOT NULL DEFAULT 0,
    ADD COLUMN has_bad_events boolean NOT NULL DEFAULT false,
    ADD COLUMN last_refusal_at timestamptz,
    ADD COLUMN before_streak jsonb,
    ADD COLUMN down_since timestamptz,
    ADD COLUMN probed_at timestamptz,
    ADD COLUMN probe_id uuid,
    ADD COLUMN probes jsonb;

-- For webhook_down_endpoints, which every fan-out reads.
CREATE INDEX webhook_incidents_down ON webhook_incidents (subscription_id) WHERE closed_at IS NULL AND down_since IS NOT NULL;

CREATE VIEW webhook_down_endpoints AS
SELECT i.subscription_id, i.id AS incident_id, i.down_since, i.probed_at
  FROM webhook_incidents i
 WHERE i.closed_at IS NULL AND i.down_since >= coalesce(greatest(i.last_success_at, i.resumed_at), '-infinity')
   AND (SELECT s.retry_preset = 'three-days' AND NOT s.ordered AND s.state = 'active' AND s.removed_at IS NULL
               AND (s.resumed_at > i.down_since) IS NOT TRUE
               AND (SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant) IS NULL
          FROM webhook_subscriptions s WHERE s.id = i.subscription_id);

CREATE TABLE webhook_routes (
    name text PRIMARY KEY,
    answered_at timestamptz,
    connected_at timestamptz,
    failing_since timestamptz,
    failed_at timestamptz,
    recovered_at timestamptz
) WITH (fillfactor = 10);

CREATE TABLE webhook_sending_holds (
    id uuid PRIMARY KEY DEFAULT fencepost_uuid7(fencepost_now()),
    event_types text[] NOT NULL,
    reason text NOT NULL,
    started_by text NOT NULL,
    started_at timestamptz NOT NULL DEFAULT fencepost_now(),
    released_by text,
    released_at timestamptz
);

-- For webhook_held_types.
CREATE INDEX webhook_sending_holds_standing ON webhook_sending_holds (id) WHERE released_at IS NULL;

CREATE FUNCTION fencepost_is_held(event_type text, patterns text[]) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT event_type LIKE ANY (patterns) AND event_type NOT LIKE 'fencepost.%' $$;

CREATE FUNCTION webhook_held_types() RETURNS text[]
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN ARRAY(SELECT unnest(fencepost_patterns(h.event_types)) FROM webhook_sending_holds h WHERE h.released_at IS NULL
                 UNION ALL
                 SELECT unnest(r.patterns) FROM webhook_discard_rules r WHERE r.state = 'RUNNING');
END $$;

CREATE FUNCTION webhook_lock_held_types() RETURNS text[]
    LANGUAGE plpgsql VOLATILE
    AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared('webhook_sending_holds'::regclass::oid::integer, 0);
    RETURN webhook_held_types();
END $$;

CREATE FUNCTION webhook_reason_to_defer(subscription uuid, event_type text, held_types text[]) RETURNS text
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    IF fencepost_is_held(event_type, held_types) THEN
        RETURN 'hold';
    END IF;
    RETURN (SELECT 'endpoint' FROM webhook_down_endpoints e WHERE e.subscription_id = subscription AND NOT fencepost_is_test(event_type));
END $$;

CREATE FUNCTION fencepost_deferral_limit(reason text) RETURNS interval
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT CASE reason WHEN 'endpoint' THEN interval '72 hours' WHEN 'hold' THEN interval '24000 hours' END $$;

CREATE FUNCTION webhook_end_orphaned_deferrals() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    IF (SELECT w.newest FROM webhook_worker_revisions() w) < '0111' THEN
        UPDATE webhook_deliveries d SET next_attempt_at = d.deferred_from
         WHERE d.id = ANY (ARRAY(
               SELECT d.id FROM webhook_deliveries d
                WHERE d.deferred_from IS NOT NULL AND d.next_attempt_at = d.deferred_until AND d.worker_id IS NULL
                  AND NOT fencepost_is_held(d.event_type, (SELECT webhook_held_types()))
                ORDER BY d.deferred_for, d.subscription_id
                LIMIT 2000 FOR NO KEY UPDATE SKIP LOCKED));
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_workers_orphans AFTER UPDATE OF beat_at ON webhook_workers
    FOR EACH ROW WHEN (NEW.revision < '0111') EXECUTE FUNCTION webhook_end_orphaned_deferrals();
