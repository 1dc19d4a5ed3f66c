-- Deferring a delivery moves its due time far ahead, so that claims skip it.
-- Its own due time is kept beside that (see migrations/schema/deliveries.sql), and it gets no trail row.
-- A down endpoint defers it to the end of its retry window, so that its last request needs no further step.

-- name: review_deferrals
-- Defers each of these deliveries, or ends its deferral, as holds and its endpoint now require.
-- Probes ignore their endpoint's state.
-- "due_at" is a delivery's due time without a deferral, "start_at" the start of its three-day retry window,
-- and "counted_to" the time up to which that window has been used.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now, webhook_held_types() AS types_on_hold),
locked AS MATERIALIZED (
    SELECT l.*, i.n, t.now, webhook_reason_to_defer(l.subscription_id, l.event_type, t.types_on_hold) AS reason
      FROM unnest(%(ids)s::uuid[]) WITH ORDINALITY AS i(id, n)
     CROSS JOIN t
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place, d.subscription_id, d.event_type, d.lane, d.next_attempt_at,
                  CASE WHEN {is_deferred} THEN d.deferred_for END AS was,
                  CASE WHEN {is_deferred} THEN d.deferred_from ELSE d.next_attempt_at END AS due_at,
                  coalesce(d.first_attempt_at, CASE WHEN d.next_attempt_at = d.deferred_until THEN d.first_due_at END,
                           d.next_attempt_at) AS start_at
             FROM webhook_deliveries d
            WHERE d.id = i.id
              AND d.current_state IN ('ENCRYPTED', 'RETRIED')   -- guard: it waits
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
),
timed AS MATERIALIZED (
    SELECT l.*,
           CASE WHEN l.was = 'endpoint'
                THEN greatest(l.due_at, least(l.now, l.next_attempt_at, ({clock_stopped_at_query})))
                ELSE l.due_at END AS counted_to
      FROM locked l
),
decided AS MATERIALIZED (
    SELECT l.place, l.was, r.reason, v.*,
           CASE r.reason WHEN 'endpoint' THEN v.start_at ELSE v.due_at END + fencepost_deferral_limit(r.reason) AS until
      FROM timed l
      -- A down endpoint does not defer a probe, a suspect, or a delivery whose retry window has ended.
     CROSS JOIN LATERAL (
           SELECT CASE WHEN l.reason = 'hold' THEN l.reason
                       WHEN %(are_probes)s OR l.lane = 2 THEN NULL
                       WHEN l.counted_to < l.start_at + fencepost_deferral_limit(l.reason)
                       THEN l.reason END AS reason) r
      -- The microseconds keep the given order. Time since counted_to does not count, so the start moves by as much.
     CROSS JOIN greatest(l.counted_to, l.now - (cardinality(%(ids)s::uuid[]) - l.n) * interval '1 microsecond')
           AS c(due_at)
     CROSS JOIN LATERAL (SELECT c.due_at, l.start_at + (c.due_at - l.counted_to) AS start_at) v
     WHERE r.reason IS DISTINCT FROM l.was
     LIMIT (SELECT NULL::int)
)
UPDATE webhook_deliveries d
   SET next_attempt_at = coalesce(c.until, c.due_at), deferred_until = coalesce(c.until, c.due_at),
       deferred_for = coalesce(c.reason, c.was), deferred_from = CASE WHEN c.reason IS NOT NULL THEN c.due_at END,
       first_due_at = c.start_at, first_attempt_at = CASE WHEN d.first_attempt_at IS NOT NULL THEN c.start_at END
  FROM decided c
 WHERE d.ctid = c.place
RETURNING d.id

-- name: clock_stopped_at_query
-- When a pause, a hold or a failure on our side stopped the clock of delivery l's retry window, or NULL.
SELECT least(CASE WHEN {is_paused_or_off} THEN s.paused_at END,
             (SELECT i.last_failure_at FROM webhook_incidents i
               WHERE i.subscription_id = s.id AND i.closed_at IS NULL AND i.down_since IS NULL),
             (SELECT n.paused_at FROM webhook_tenants n WHERE n.id = s.tenant AND {is_tenant_paused}),
             (SELECT min(h.started_at) FROM webhook_sending_holds h
               WHERE h.released_at IS NULL AND fencepost_is_held(l.event_type, fencepost_patterns(h.event_types))))
  FROM webhook_subscriptions s WHERE s.id = l.subscription_id

-- name: list_deliveries_of_down_endpoints
SELECT i.id FROM unnest(%(ids)s::uuid[], %(subs)s::uuid[]) AS i(id, sub)
 WHERE (SELECT true FROM webhook_down_endpoints e WHERE e.subscription_id = i.sub)

-- name: list_on_hold_to_defer
-- These subscriptions' deliveries that are on hold, and not deferred for it yet.
SELECT d.id
  FROM unnest(%(subs)s::uuid[]) AS s(id)
 CROSS JOIN (VALUES (0), (1), (2)) AS l(lane)
 CROSS JOIN LATERAL (
       SELECT d.id FROM webhook_deliveries d
        WHERE d.worker_id IS NULL AND d.subscription_id = s.id AND d.lane = l.lane
          AND d.next_attempt_at < (SELECT fencepost_now() + fencepost_deferral_limit('endpoint'))
          AND {is_type_on_hold(d.event_type)}
        ORDER BY d.next_attempt_at LIMIT %(batch)s) d
 LIMIT %(batch)s

-- name: list_outdated_deferrals
-- The deferred deliveries whose reason has ended or changed, oldest first for each subscription.
-- The skip scan takes one step for each subscription.
-- During a hold the answer depends on the type, so it takes one for each type.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now, h.types, h.types <> '{}' AS has_hold
                     FROM webhook_held_types() AS h(types)),
groups AS (
    SELECT '' AS reason, NULL::uuid AS sub, '' COLLATE "C" AS event_type
    UNION ALL
    SELECT following.*
      FROM groups g
     CROSS JOIN LATERAL (
           SELECT d.deferred_for, d.subscription_id, d.event_type COLLATE "C" FROM webhook_deliveries d
            WHERE {is_deferred}
              AND (d.deferred_for, d.subscription_id, d.event_type COLLATE "C")
                  > (g.reason, coalesce(g.sub, %(nil)s),
                     CASE WHEN (SELECT has_hold FROM t) THEN g.event_type ELSE '~' END)
            ORDER BY 1, 2, 3 LIMIT 1) following
),
outdated AS MATERIALIZED (
    SELECT g.*, t.has_hold, t.now, greatest(2, %(batch)s / count(*) OVER ()) AS share
      FROM groups g CROSS JOIN t
     WHERE CASE WHEN fencepost_is_held(g.event_type, t.types) THEN g.reason = 'endpoint'
                WHEN g.reason = 'endpoint'
                THEN (SELECT true FROM webhook_down_endpoints e WHERE e.subscription_id = g.sub) IS NULL
                ELSE g.reason = 'hold' END
     LIMIT %(batch)s
)
SELECT d.id
  FROM outdated g
 CROSS JOIN LATERAL (
       -- Only the index of due times has all types in order.
       -- The index of deferrals finds the rest, and may repeat some.
       SELECT d.*
         FROM (VALUES (0), (1), (2)) AS l(lane)
        CROSS JOIN LATERAL (
              SELECT d.id, d.next_attempt_at FROM webhook_deliveries d
               WHERE NOT g.has_hold AND d.worker_id IS NULL AND d.subscription_id = g.sub AND d.lane = l.lane
                 AND d.next_attempt_at
                     > CASE g.reason WHEN 'hold' THEN g.now + fencepost_deferral_limit('endpoint') ELSE g.now END
                 AND CASE WHEN {is_deferred} THEN d.deferred_for = g.reason END
               ORDER BY d.next_attempt_at LIMIT g.share) d
       UNION ALL
       (SELECT d.id, d.next_attempt_at FROM webhook_deliveries d
         WHERE {is_deferred} AND d.deferred_for = g.reason AND d.subscription_id = g.sub
           AND d.event_type COLLATE "C" BETWEEN g.event_type AND CASE WHEN g.has_hold THEN g.event_type ELSE '~' END
         ORDER BY d.event_type COLLATE "C", d.last_error IS NOT NULL, d.deferred_from LIMIT g.share)
       LIMIT g.share) d
 GROUP BY d.next_attempt_at, d.id
 ORDER BY d.next_attempt_at

-- name: list_endpoints_to_probe
-- The down endpoints that have just gone down, or whose next probe is due.
-- A probe that was filtered out or discarded made no request, so the next probe follows immediately.
-- A rest has no probe in its first minute.
-- Requests to down endpoints get about half of the workers' slots at most, since they may all hang.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
due AS MATERIALIZED (
    SELECT i.subscription_id, i.id, n.is_new, CASE WHEN n.is_new THEN '[]' ELSE i.probes END AS probes, n.is_early
      FROM webhook_incidents i
     CROSS JOIN t
     CROSS JOIN LATERAL (SELECT (i.probed_at > i.down_since) IS NOT TRUE AS is_new,
                                i.rests_since > t.now - %(interval)s AS is_early) n
     WHERE i.closed_at IS NULL AND i.down_since IS NOT NULL
       AND CASE WHEN n.is_new OR n.is_early THEN n.is_new
                WHEN i.probe_id IS NULL OR i.probed_at <= t.now - %(interval)s THEN true
                WHEN i.last_failure_at < i.probed_at
                THEN (SELECT d.dead_reason NOT IN ('budget_spent', 'not_retryable') FROM webhook_deliveries d
                       WHERE d.id = i.probe_id) END
     ORDER BY i.probed_at NULLS FIRST
)
SELECT i.* FROM due i
 WHERE CASE WHEN i.is_new OR (
                 SELECT true FROM webhook_deliveries d
                  WHERE {is_deferred} AND d.deferred_for = 'endpoint' AND d.subscription_id = i.subscription_id
                    AND d.deferred_from <= (SELECT now FROM t)
                  ORDER BY d.event_type COLLATE "C" LIMIT 1)
            THEN (SELECT true FROM webhook_down_endpoints e WHERE e.subscription_id = i.subscription_id) END
 LIMIT (SELECT greatest(10, least(%(batch)s, sum(w.concurrency) / 2 - (
               SELECT count(*) FROM webhook_deliveries d
                WHERE d.worker_id IS NOT NULL AND d.deferred_for = 'endpoint'
                  AND (SELECT true FROM webhook_down_endpoints e WHERE e.subscription_id = d.subscription_id))))
          FROM webhook_workers w WHERE w.state = 'running' AND {has_recent_heartbeat})

-- name: list_new_rests
-- The endpoints in the first minute of a rest, and the seconds until that minute or the rest ends.
SELECT i.subscription_id, extract(epoch FROM e.at - t.now)::float8
  FROM webhook_incidents i
 CROSS JOIN {now_subquery} t
 CROSS JOIN least(i.rests_until, i.rests_since + %(interval)s) AS e(at)
 WHERE i.closed_at IS NULL AND i.rests_since <= t.now AND e.at > t.now

-- name: count_down_endpoints
-- An upper bound on the number of down endpoints.
SELECT count(*) FROM webhook_incidents i WHERE i.closed_at IS NULL AND i.down_since IS NOT NULL

-- name: clear_unconfirmed_down_state
-- An endpoint whose probes keep failing with local errors is no longer known to be down,
-- so its deliveries stop using up their retry window.
-- The endpoint's next failure marks it as down again.
UPDATE webhook_incidents i SET down_since = NULL, probed_at = NULL
 WHERE i.id = ANY (%(ids)s::uuid[]) AND i.last_failure_at < fencepost_now() - %(after)s
   AND (SELECT d.last_error = 'local_error' FROM webhook_deliveries d WHERE d.id = i.probe_id)

-- name: list_backlog_to_defer
-- The deliveries of these down endpoints that should be deferred, but are not yet.
-- Fan-outs and settlements defer the deliveries that they write, so later passes read only those that are nearly due.
-- Tests and deliveries that were just replayed are not deferred.
SELECT d.id
  FROM unnest(%(subs)s::uuid[], %(are_new)s::boolean[]) AS s(id, is_new)
 CROSS JOIN (VALUES (0), (1)) AS l(lane)
 CROSS JOIN LATERAL (
       SELECT d.id FROM webhook_deliveries d
        WHERE d.worker_id IS NULL AND d.subscription_id = s.id AND d.lane = l.lane
          AND d.next_attempt_at
              < (SELECT fencepost_now()) + CASE WHEN s.is_new THEN %(longest_delay)s ELSE 2 * %(interval)s END
          AND CASE WHEN fencepost_is_test(d.event_type) THEN false
                   WHEN d.next_attempt_at >= d.first_attempt_at + fencepost_deferral_limit('endpoint') THEN false
                   WHEN d.next_attempt_at = d.deferred_until THEN d.deferred_from IS NULL
                   WHEN d.first_attempt_at IS NULL THEN d.lane = 0
                   ELSE d.next_attempt_at > d.updated_at + interval '1 second' END
        ORDER BY d.next_attempt_at LIMIT %(batch)s) d
 LIMIT %(batch)s

-- name: list_probe_groups
-- These endpoints' due deliveries, grouped by type and by whether they have been tried.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
oldest AS (
    SELECT unnest(%(subs)s::uuid[]) AS sub, '' COLLATE "C" AS event_type, false AS is_tried,
           NULL::timestamptz AS due_at
    UNION ALL
    SELECT o.sub, following.*
      FROM oldest o
     CROSS JOIN LATERAL (
           SELECT d.event_type COLLATE "C", d.last_error IS NOT NULL, d.deferred_from FROM webhook_deliveries d
            WHERE {is_deferred} AND d.deferred_for = 'endpoint' AND d.subscription_id = o.sub
              AND (d.event_type COLLATE "C", d.last_error IS NOT NULL) > (o.event_type, o.is_tried)
            ORDER BY 1, 2, 3 LIMIT 1) following
)
SELECT o.sub, o.event_type, o.is_tried FROM oldest o JOIN t ON o.due_at <= t.now

-- name: pick_probes
-- Takes the delivery at a fraction of each group: 0 is the newest and 1 the oldest. Only 100 at each end are read.
SELECT x.ids[1 + round(g.fraction * (cardinality(x.ids) - 1))]
  FROM unnest(%(subs)s::uuid[], %(types)s::text[], %(are_tried)s::boolean[], %(fractions)s::float8[]) WITH ORDINALITY
       AS g(sub, event_type, is_tried, fraction, n)
 CROSS JOIN LATERAL (
       SELECT array_agg(d.id ORDER BY d.deferred_from DESC, d.position DESC) AS ids
         FROM (({due_in_probe_group_query} ORDER BY d.deferred_from LIMIT 100)
               UNION
               ({due_in_probe_group_query} ORDER BY d.deferred_from DESC LIMIT 100)) d) x
 ORDER BY g.n

-- name: due_in_probe_group_query
SELECT d.id, d.deferred_from, d.position FROM webhook_deliveries d
 WHERE {is_deferred} AND d.deferred_for = 'endpoint' AND d.subscription_id = g.sub
   AND d.event_type COLLATE "C" = g.event_type AND (d.last_error IS NOT NULL) = g.is_tried
   AND d.deferred_from <= (SELECT fencepost_now())

-- name: record_probes
UPDATE webhook_incidents i SET probed_at = fencepost_now(), probe_id = p.probe_id, probes = p.probes
  FROM jsonb_to_recordset(%(rows)s) AS p(id uuid, probe_id uuid, probes jsonb)
 WHERE i.id = p.id AND i.down_since IS NOT NULL

-- name: wait_for_attempts
SELECT pg_advisory_xact_lock('webhook_sending_holds'::regclass::oid::integer, 0)
