-- A hold is started once and released once. Released holds stay, as a record.

-- name: list_holds
SELECT id, event_types, reason, started_by, started_at, released_by, released_at
  FROM webhook_sending_holds
 WHERE released_at IS NULL OR id = ANY (%(ids)s::uuid[])
 ORDER BY started_at, id

-- name: lock_holds
SELECT pg_advisory_xact_lock('webhook_sending_holds'::regclass::oid::integer, 1)

-- name: add_hold
INSERT INTO webhook_sending_holds (event_types, reason, started_by) VALUES (%(event_types)s, %(reason)s, %(actor)s)
RETURNING id, event_types, reason, started_by, started_at

-- name: release_hold
UPDATE webhook_sending_holds SET released_by = %(actor)s, released_at = fencepost_now()
 WHERE id = %(id)s AND released_at IS NULL

-- name: count_in_flight
SELECT count(*) FROM webhook_deliveries d
 WHERE d.worker_id IS NOT NULL AND d.current_state = 'ATTEMPTED'
   AND fencepost_is_held(d.event_type, (SELECT fencepost_patterns(%(event_types)s)))

-- name: list_discard_ids
SELECT id FROM webhook_discard_rules
 WHERE id >= (SELECT fencepost_uuid7_floor(coalesce(%(start)s, fencepost_now()) - interval '1 day'))
 ORDER BY state = 'DRAFT', id DESC
 LIMIT 200

-- name: count_on_hold
-- Deliveries that are deferred for a hold are read separately, so that no other backlog uses up their limit.
-- Events that are about to be discarded are not counted.
WITH
p AS MATERIALIZED (
    SELECT fencepost_patterns(%(event_types)s) AS own, fencepost_patterns(%(other_types)s::text[]) AS others,
           EXISTS (SELECT FROM webhook_discard_rules WHERE state = 'RUNNING') AS is_discarding
),
waiting AS (
    (SELECT 'deferred' AS place, d.event_id, d.event_type, d.is_ordered, d.subscription_id, d.position, d.id
       FROM webhook_deliveries d WHERE {is_deferred} AND d.deferred_for = 'hold' LIMIT %(limit)s)
    UNION ALL
    (SELECT 'queue', d.event_id,
            CASE WHEN ({is_deferred} AND d.deferred_for = 'hold') IS NOT TRUE THEN d.event_type END,
            d.is_ordered, d.subscription_id, d.position, d.id
       FROM webhook_deliveries d WHERE {is_waiting}
      ORDER BY d.subscription_id, d.lane, d.next_attempt_at LIMIT %(limit)s)
    UNION ALL
    (SELECT 'outbox', o.event_id, (SELECT e.event_type FROM webhook_events e WHERE e.id = o.event_id),
            false, NULL, NULL, NULL
       FROM webhook_tenant_outbox o LIMIT %(limit)s)
),
judged AS (
    SELECT w.*, fencepost_is_held(w.event_type, p.own) AS is_own,
           fencepost_is_held(w.event_type, p.others) AS is_others,
           (SELECT true FROM webhook_discarded_events x
             WHERE (w.place = 'outbox' OR p.is_discarding) AND x.event_id = w.event_id
               AND (w.place = 'outbox' OR x.state = 'RUNNING') LIMIT 1) IS NULL AS is_kept
      FROM waiting w CROSS JOIN p
),
in_order AS (
    SELECT NOT is_own AND bool_or(is_own) OVER ahead AND NOT bool_or(is_others) OVER ahead AS is_behind
      FROM judged WHERE is_ordered AND is_kept AND NOT fencepost_is_test(event_type)
    WINDOW ahead AS (PARTITION BY subscription_id ORDER BY position, id)
),
counted AS (
    SELECT place, count(*) = %(limit)s AS is_capped,
           count(*) FILTER (WHERE is_own AND NOT is_others AND is_kept) AS on_hold,
           count(*) FILTER (WHERE is_own AND NOT is_others AND is_kept
                              AND {is_subscription_paused(judged.subscription_id)}) AS paused
      FROM judged GROUP BY place
)
SELECT coalesce(sum(on_hold) FILTER (WHERE place <> 'outbox'), 0)::bigint AS deliveries,
       coalesce(sum(on_hold) FILTER (WHERE place = 'outbox'), 0)::bigint AS events,
       (SELECT count(*) FROM in_order WHERE is_behind) AS behind,
       bool_or(is_capped) IS TRUE AS is_capped, coalesce(sum(paused), 0)::bigint AS paused
  FROM counted
