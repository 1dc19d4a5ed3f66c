-- Finds the events that a node fanned out before a subscription was replicated to it.

-- name: has_late_subscription
SELECT EXISTS (SELECT FROM webhook_late_subscriptions WHERE last_id IS NOT NULL)

-- name: lock_late_subscription
SELECT l.subscription_id, l.since, l.last_id, s.tenant
  FROM webhook_late_subscriptions l JOIN webhook_subscriptions s ON s.id = l.subscription_id
 WHERE l.last_id IS NOT NULL AND (%(tenant)s::text IS NULL OR s.tenant IN (%(tenant)s, '*'))
 LIMIT 1
   FOR UPDATE OF l SKIP LOCKED

-- name: wait_for_fan_out
-- Wait for a running fan-out, which may have begun before the subscription was replicated to this node.
-- Also block retention, which could delete an event without seeing the deliveries that this transaction adds to it.
SELECT FROM webhook_retention FOR SHARE; SELECT pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0))

-- name: backfill_late_subscription
-- Create the missed deliveries for one batch of events.
-- The scan starts five minutes early, because the time in an event's id comes from the producer's clock.
-- The deliveries get position 0, so that an ordered subscription sends them first, and ids in publishing order.
-- The subscription's filter is evaluated later, before the first attempt.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
s AS MATERIALIZED (SELECT * FROM webhook_subscriptions WHERE id = %(subscription_id)s AND removed_at IS NULL),
unread AS NOT MATERIALIZED (
    SELECT e.id FROM webhook_events e
     WHERE e.id > greatest(%(last_id)s, fencepost_uuid7_floor(%(since)s - interval '5 minutes'))
       AND (coalesce(%(tenant)s::text, '*') = '*' OR e.tenant = %(tenant)s) AND EXISTS (SELECT FROM s)
),
-- Event ids within one millisecond are in random order, so extend the batch to the end of its last millisecond.
edge AS MATERIALIZED (
    SELECT (left(id::text, 13) || '-ffff-ffff-ffffffffffff')::uuid AS id FROM unread
     ORDER BY unread.id OFFSET %(maximum)s - 1 LIMIT 1
),
missed AS MATERIALIZED (
    SELECT e.id, e.event_type, e.node, e.sealed_by, e.created_at
      FROM webhook_events e
     WHERE e.id = ANY (ARRAY(SELECT id FROM unread
                              WHERE id <= coalesce((SELECT id FROM edge), 'ffffffff-ffff-ffff-ffff-ffffffffffff')))
       AND e.created_at >= %(since)s AND (%(tenant)s::text IS NOT NULL OR e.tenant IS NULL) AND e.erased_at IS NULL
       AND (SELECT CASE WHEN s.types_since > e.created_at
                        THEN fencepost_took_type(s.former_types, e.created_at, e.event_type)
                        ELSE e.event_type LIKE ANY (s.event_type_patterns || s.tenant_patterns) END FROM s)
       AND e.event_type <> ALL ((SELECT webhook_closed_types(%(tenant)s))::text[])
       AND (SELECT true FROM webhook_backfill_events b WHERE b.id = e.id)
       AND (SELECT true FROM webhook_deliveries d
             WHERE d.event_id = e.id AND d.subscription_id = %(subscription_id)s) IS NULL
       AND (SELECT true FROM webhook_filtered f
             WHERE f.event_id = e.id AND f.subscription_id = %(subscription_id)s) IS NULL
       FOR SHARE
),
new AS MATERIALIZED (
    SELECT m.*, (ARRAY(SELECT fencepost_uuid7(t.now) FROM missed CROSS JOIN t
                        ORDER BY 1))[row_number() OVER published] AS delivery_id
      FROM missed m
    WINDOW published AS (
        ORDER BY m.created_at, (SELECT max(d.position) FROM webhook_deliveries d WHERE d.event_id = m.id), m.id)
),
made AS (
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, max_attempts,
            next_attempt_at, position, is_ordered, tenant, created_at, updated_at)
    SELECT n.delivery_id, n.id, s.id, n.event_type, 'ENCRYPTED', 2, s.max_attempts, t.now, 0, s.ordered,
           nullif(s.tenant, '*'), t.now, t.now
      FROM new n CROSS JOIN s CROSS JOIN t
     ORDER BY n.id
        ON CONFLICT (event_id, subscription_id) DO NOTHING
    RETURNING id
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
    SELECT n.delivery_id, a.seq, a.state, a.worker_id, 0, a.detail, a.created_at
      FROM new n
     CROSS JOIN t
     CROSS JOIN LATERAL (VALUES
           (1, 'RECEIVED', n.node, jsonb_build_object('node', n.node), n.created_at),
           (2, 'ENCRYPTED', NULL,
            jsonb_build_object('key_id', (SELECT p.key_id FROM webhook_payloads p WHERE p.event_id = n.id),
                               'sealed_by', n.sealed_by), t.now))
           AS a(seq, state, worker_id, detail, created_at)
     WHERE (n.delivery_id IN (SELECT id FROM made)) IS TRUE
)
UPDATE webhook_late_subscriptions SET last_id = (SELECT id FROM edge) WHERE subscription_id = %(subscription_id)s
RETURNING (SELECT count(*) FROM made)
