CREATE TABLE webhook_discard_rules (
    id uuid PRIMARY KEY,
    patterns text[] NOT NULL,
    since timestamptz NOT NULL,
    until timestamptz NOT NULL,
    state text NOT NULL DEFAULT 'DRAFT',
    started_by text,
    reason text,
    awaiting_fan_out bigint NOT NULL DEFAULT 0,
    in_sources jsonb NOT NULL DEFAULT '{}',
    discarded_later bigint NOT NULL DEFAULT 0
);

-- For webhook_held_types and webhook_fan_out.
CREATE INDEX webhook_discard_rules_state ON webhook_discard_rules (state);

CREATE VIEW webhook_discarded_events AS
SELECT e.id AS event_id, r.id AS discard_id, r.state, r.started_by, r.reason
  FROM webhook_events e
  JOIN webhook_discard_rules r
    ON e.created_at < r.until AND e.created_at >= r.since AND fencepost_is_held(e.event_type, r.patterns)
 WHERE r.state IN ('RUNNING', 'DONE', 'FAILED');

-- In both views, the rules' periods save the lookup for nearly all events.
CREATE OR REPLACE VIEW webhook_published_events AS
SELECT e.id, e.event_type, e.tenant, e.only_subscription_id, e.created_at, e.erased_at,
       coalesce(e.relayed_at, e.created_at) AS stored_at,
       e.erased_at IS NULL
       AND NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.event_id = e.id)
       AND NOT EXISTS (SELECT FROM webhook_tenants t WHERE t.id = e.tenant AND t.removed_at IS NOT NULL) AS is_sendable,
       CASE WHEN e.created_at <@ (SELECT range_agg(tstzrange(r.since, r.until)) FROM webhook_discard_rules r)
            THEN (SELECT true FROM webhook_discarded_events x WHERE x.event_id = e.id LIMIT 1) END IS TRUE AS is_discarded
  FROM webhook_events e;

CREATE OR REPLACE VIEW webhook_backfill_events AS
SELECT e.id, e.event_type, e.tenant, e.created_at
  FROM webhook_events e
 WHERE e.only_subscription_id IS NULL AND e.event_type NOT LIKE 'fencepost.%' AND e.erased_at IS NULL
   AND NOT EXISTS (SELECT FROM webhook_outbox o WHERE o.event_id = e.id)
   AND NOT EXISTS (SELECT FROM webhook_tenant_outbox o WHERE o.event_id = e.id)
   AND NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.event_id = e.id)
   AND NOT EXISTS (SELECT FROM webhook_tenants t WHERE t.id = e.tenant AND t.removed_at IS NOT NULL)
   AND CASE WHEN e.created_at <@ (SELECT range_agg(tstzrange(r.since, r.until)) FROM webhook_discard_rules r)
            THEN (SELECT true FROM webhook_discarded_events x WHERE x.event_id = e.id LIMIT 1) END IS NOT TRUE;

CREATE FUNCTION webhook_follow_discard() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    -- A fan-out or a backfill's batch either commits before the discard's first batch, or sees its rule.
    IF NEW.state = 'RUNNING' THEN
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_discard_rules', 0));
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0));
    END IF;
    UPDATE webhook_discard_rules SET state = NEW.state, started_by = NEW.started_by, reason = NEW.reason
     WHERE id = NEW.id;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_discards_rule AFTER UPDATE OF state ON webhook_discards
    FOR EACH ROW WHEN (NEW.state <> OLD.state AND NEW.tenant IS NULL AND NEW.filter ? 'unsent')
    EXECUTE FUNCTION webhook_follow_discard();

CREATE FUNCTION webhook_apply_discard_rules(event_ids uuid[]) RETURNS void
    LANGUAGE sql
    AS $$
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
picked AS MATERIALIZED (
    SELECT d.id, r.*
      FROM unnest(event_ids) AS i(id)
     CROSS JOIN LATERAL (SELECT * FROM webhook_discarded_events r WHERE r.event_id = i.id ORDER BY r.discard_id LIMIT 1) r
     CROSS JOIN LATERAL (SELECT d.id FROM webhook_deliveries d WHERE d.event_id = i.id OFFSET 0) d
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'DLQ', seq = d.seq + 2, next_attempt_at = NULL, discarded_at = t.now, dead_at = t.now,
           dead_reason = 'discarded: ' || p.reason, moved_in = pg_current_xact_id(), updated_at = t.now
      FROM picked p CROSS JOIN t
     WHERE d.id = p.id AND d.current_state = 'ENCRYPTED'
    RETURNING d.id, d.seq, d.fencing_token, d.dead_reason, p.discard_id, p.started_by, p.reason, t.now
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail, fencing_token, created_at)
    SELECT m.id, r.*, m.fencing_token, m.now
      FROM moved m
     CROSS JOIN LATERAL (
           VALUES (m.seq - 1, 'DISCARDED', jsonb_build_object('operator', m.started_by, 'reason', m.reason)),
                  (m.seq, 'DLQ', jsonb_build_object('reason', m.dead_reason))) r
)
UPDATE webhook_discard_rules r SET discarded_later = r.discarded_later + m.count
  FROM (SELECT discard_id, count(*) FROM moved GROUP BY 1) m
 WHERE r.id = m.discard_id
$$;
