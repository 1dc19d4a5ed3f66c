-- Reads what health/diagnosis.py needs to decide a subscription's health: its incident, and why its deliveries wait.
-- No statement reads more than a few deliveries per subscription,
-- and idle subscriptions add nothing to the cost of finding the unhealthy ones.

-- name: read_pauses_and_incidents
SELECT s.id, s.name, s.tenant, n.name,
       CASE WHEN s.state = 'off' THEN 'off' WHEN {is_tenant_paused} THEN 'tenant_paused'
            WHEN s.state = 'paused' THEN 'paused' END AS pause,
       coalesce(s.off_at, CASE WHEN {is_tenant_paused} THEN n.paused_at
                               WHEN s.state = 'paused' THEN s.paused_at END) AS paused_at,
       CASE WHEN s.id = ANY (%(waiting)s::uuid[]) THEN (
           SELECT true FROM webhook_rollups r
            WHERE r.subscription_id = s.id AND r.minutes = 1 AND r.delivered > 0
              AND r.starts_at >= (SELECT date_bin('1 minute', fencepost_now() - %(recent)s, 'epoch'))
            LIMIT 1) END IS TRUE AS has_delivered,
       (SELECT true FROM webhook_down_endpoints e WHERE e.subscription_id = i.subscription_id) IS TRUE AS is_down,
       {incident_health_columns}
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = o.id AND s.removed_at IS NULL OFFSET 0) s
  LEFT JOIN LATERAL (SELECT * FROM webhook_tenants n WHERE n.id = s.tenant OFFSET 0) n ON true
  LEFT JOIN LATERAL (
       SELECT * FROM webhook_incidents i
        WHERE i.subscription_id = s.id
          AND ({is_incident_unhealthy} OR (i.ended_by = 'off' AND i.settled_at IS NULL AND s.state = 'off'))
        ORDER BY i.closed_at DESC NULLS FIRST
        LIMIT 1) i ON true

-- name: unhealthy_incidents_subquery
-- The current incident, chosen as in read_pauses_and_incidents, of each unhealthy subscription.
-- Skips paused subscriptions, and those that list_possibly_delayed_subscriptions returned as possibly delayed.
SELECT DISTINCT ON (i.subscription_id) i.subscription_id, s.name, s.tenant, i.id,
       i.health, i.cause, i.status, i.whose, i.began_at, i.opened_at,
       i.recovered_at, i.last_failure_id, i.last_failure_at, i.failed, i.delivered, i.dead
  FROM webhook_incidents i
  JOIN webhook_subscriptions s ON s.id = i.subscription_id
 WHERE {is_incident_unhealthy} AND {is_active}
   AND coalesce(s.tenant, '') NOT IN (SELECT n.id FROM webhook_tenants n
                                       WHERE {is_tenant_paused} AND n.removed_at IS NULL)
   AND i.subscription_id NOT IN (SELECT unnest(%(suspects)s::uuid[]))
 ORDER BY i.subscription_id, i.closed_at DESC NULLS FIRST

-- name: diagnose_from_incidents
-- For each health status, return a row for each of the subscriptions with the most dead letters and failures.
-- For the rest, return one example per status and cause,
-- with the number of subscriptions that it stands for in the first column.
WITH ranked AS MATERIALIZED (
    SELECT i.*, row_number() OVER (PARTITION BY i.health ORDER BY i.dead DESC, i.failed DESC, i.name COLLATE "C")
                > %(named)s AS is_other
      FROM ({unhealthy_incidents_subquery}) i
)
SELECT 0, i.subscription_id, i.name, i.tenant, (SELECT n.name FROM webhook_tenants n WHERE n.id = i.tenant),
       {incident_health_columns}
  FROM ranked i WHERE i.is_other IS NOT TRUE
UNION ALL
(SELECT DISTINCT ON (i.health, i.cause) count(*) OVER (PARTITION BY i.health, i.cause),
        i.subscription_id, i.name, i.tenant, NULL, {incident_health_columns}
   FROM ranked i WHERE i.is_other)

-- name: incident_health_columns
i.health, CASE WHEN i.opened_at IS NOT NULL THEN i.id END, i.cause,
CASE WHEN i.opened_at IS NOT NULL AND i.recovered_at IS NULL THEN i.began_at END,
i.last_failure_id, i.failed, i.delivered, i.dead, i.status, i.whose,
CASE WHEN i.last_failure_at < (SELECT fencepost_now() - interval '1 hour') THEN i.last_failure_at END

-- name: is_incident_unhealthy
(i.closed_at IS NULL OR i.settled_at IS NULL) AND i.health <> 'healthy'

-- name: stuck_work_ctes
-- CTEs that find work stuck outside the subscriptions' queues:
-- in the outbox, set aside after a database error, or under an expired lease.
-- They are all empty while nothing is wrong.
t AS MATERIALIZED (SELECT fencepost_now() AS now, fencepost_now() - %(late)s AS late),
-- The oldest events that await fan-out. Each is listed twice: under its tenant ('' for none), and under '*'.
unfanned AS MATERIALIZED (
    SELECT w.whose, e.event_type, e.only_subscription_id, min(o.created_at) AS since, r.error AS refusal
      FROM (SELECT o.event_id, o.tenant, o.created_at FROM webhook_tenant_outbox o ORDER BY o.id LIMIT %(maximum)s) o
     CROSS JOIN LATERAL (
           SELECT * FROM webhook_events e WHERE e.id = o.event_id AND o.created_at < (SELECT late FROM t) OFFSET 0) e
      LEFT JOIN LATERAL (
           SELECT r.error FROM webhook_refused_rows r WHERE r.step = 'fan-out' AND r.id = o.event_id OFFSET 0) r ON true
     CROSS JOIN LATERAL unnest(ARRAY[coalesce(o.tenant, ''), '*']) AS w(whose)
     WHERE o.created_at < (SELECT late FROM t) AND NOT {is_own_type(e.event_type)}
     GROUP BY 1, 2, 3, 5
),
set_aside AS MATERIALIZED (
    SELECT DISTINCT ON (d.subscription_id) d.subscription_id, r.since, r.error, r.id
      FROM (SELECT * FROM webhook_refused_rows r WHERE r.step IN ('claim', 'settle', 'reap') LIMIT %(maximum)s) r
     CROSS JOIN LATERAL (SELECT * FROM webhook_deliveries d WHERE d.id = r.id OFFSET 0) d
     WHERE d.next_attempt_at IS NOT NULL AND d.updated_at <= r.refused_at AND NOT fencepost_is_test(d.event_type)
     ORDER BY d.subscription_id, r.since
),
unreaped AS MATERIALIZED (
    SELECT d.subscription_id, min(d.lease_expires_at) AS since
      FROM (SELECT d.subscription_id, d.lease_expires_at FROM webhook_deliveries d
             WHERE d.worker_id IS NOT NULL AND NOT fencepost_is_test(d.event_type)
             ORDER BY d.subscription_id, d.id OFFSET 0) d
     WHERE d.lease_expires_at < (SELECT late FROM t)
     GROUP BY d.subscription_id
)

-- name: delivery_on_hold_subquery
-- A delivery of subscription s that is deferred for a hold.
SELECT d.id FROM webhook_deliveries d
 WHERE {is_deferred} AND d.deferred_for = 'hold' AND d.subscription_id = s.id
 ORDER BY d.event_type COLLATE "C" LIMIT 1

-- name: read_delivery_delay_reasons
WITH
{stuck_work_ctes},
subs AS MATERIALIZED (
    SELECT s.id, s.tenant, s.ordered, {patterns_in_force} AS patterns,
           greatest(s.resumed_at, n.resumed_at) AS resumed_at,
           num_nonnulls({max_in_flight_in_force}, {rate_in_force}, n.max_in_flight,
                        n.rate_limit_per_second) > 0 AS is_limited
      FROM unnest(%(subs)s::uuid[]) AS o(id)
     CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = o.id OFFSET 0) s
      LEFT JOIN LATERAL (SELECT * FROM webhook_tenants n WHERE n.id = s.tenant OFFSET 0) n ON true
),
heads AS MATERIALIZED (
    SELECT s.*, h.lane, h.id AS head_id, greatest(h.next_attempt_at, s.resumed_at) AS due_at, h.updated_at
      FROM subs s
     CROSS JOIN LATERAL (SELECT * FROM webhook_queue_heads h WHERE h.subscription_id = s.id OFFSET 0) h
),
awaited AS MATERIALIZED (
    SELECT s.id, min(u.since) AS since, u.refusal
      FROM unfanned u
      JOIN subs s ON coalesce(s.tenant, '') = u.whose
     WHERE coalesce(s.id = u.only_subscription_id, fencepost_takes_type(s.patterns, u.event_type))
     GROUP BY s.id, u.refusal
),
obstacles AS MATERIALIZED (SELECT o.reason, o.message FROM webhook_obstacles o),
-- Give a reason for each overdue delivery, fan-out or expired lease.
-- If nothing else explains the delay, the reason is busy workers.
late AS (
    SELECT h.id, h.due_at AS since, h.head_id AS example_id,
           CASE WHEN h.ordered AND ({is_head_on_hold(h.id)}) THEN 'on_hold'
                WHEN h.ordered THEN 'order'
                WHEN (SELECT true FROM webhook_reported_slowdowns w WHERE w.subscription_id = h.id LIMIT 1)
                THEN 'slowed'
                WHEN h.is_limited THEN 'limited' ELSE 'busy' END AS reason
      FROM heads h WHERE h.due_at < (SELECT late FROM t)
    UNION ALL
    SELECT a.id, a.since, NULL, 'fan_out' FROM awaited a WHERE a.refusal IS NULL
    UNION ALL
    SELECT s.id, u.since, NULL, 'busy' FROM unreaped u JOIN subs s ON s.id = u.subscription_id
)
SELECT h.subscription_id AS id, h.reason, h.since, h.message, h.example_id
  FROM subs s
 CROSS JOIN LATERAL (SELECT * FROM webhook_releases h WHERE h.subscription_id = s.id OFFSET 0) h
 CROSS JOIN LATERAL (SELECT * FROM webhook_deliveries d WHERE d.id = h.example_id OFFSET 0) d
 -- webhook_releases keeps one released delivery (example_id) per subscription and reason.
 -- The reason still applies while that delivery waits or is being tried again, and is not overdue.
 -- Workers record only some releases, so a recent record also applies if its delivery has been released again since.
 WHERE d.next_attempt_at IS NOT NULL AND h.due_at > (SELECT late FROM t)
   AND (d.seq = h.seq OR (d.worker_id IS NOT NULL AND d.seq <= h.seq + 2)
        OR h.noted_at > (SELECT now FROM t) - %(fresh)s)
UNION ALL
SELECT s.id, 'set_aside', a.since, a.error, a.id FROM set_aside a JOIN subs s ON s.id = a.subscription_id
UNION ALL
SELECT a.id, 'set_aside', a.since, a.refusal, NULL FROM awaited a WHERE a.refusal IS NOT NULL
UNION ALL
SELECT s.id, 'on_hold', NULL, NULL, d.id FROM subs s CROSS JOIN LATERAL ({delivery_on_hold_subquery}) d
UNION ALL
SELECT h.id, 'crash_suspect', h.updated_at, NULL, h.head_id FROM heads h WHERE h.lane = 2
UNION ALL
-- A recent dead letter that was not the receiver's fault makes its subscription unhealthy,
-- however many other deliveries succeed.
SELECT s.id, d.last_error, d.dead_at, NULL, d.id
  FROM subs s
 CROSS JOIN LATERAL (
       SELECT DISTINCT ON (d.last_error) d.*
         FROM (SELECT d.id, d.dead_at, d.last_error, d.discarded_at FROM webhook_deliveries d
                WHERE d.subscription_id = s.id AND d.dead_at > (SELECT now FROM t) - %(lost_for)s
                  AND NOT fencepost_is_test(d.event_type)
                  -- The coalesce keeps the planner off the index of failed deliveries.
                  AND coalesce(d.last_error, '') = ANY (%(losses)s::text[])
                ORDER BY d.dead_at DESC LIMIT %(newest)s) d
        WHERE d.discarded_at IS NULL
        ORDER BY d.last_error, d.dead_at DESC) d
UNION ALL
SELECT l.id, coalesce(o.reason, l.reason), l.since, o.message, l.example_id
  FROM late l
  LEFT JOIN obstacles o ON true

-- name: list_possibly_blocked_subscriptions
-- The given subscriptions, without those that wait only for reasons that have another alert than deliveries.blocked.
SELECT o.id FROM unnest(%(subs)s::uuid[]) AS o(id)
 WHERE o.id NOT IN (SELECT w.id FROM ({read_delivery_delay_reasons}) w GROUP BY w.id
                    HAVING bool_and(w.reason = ANY (%(other_reasons)s::text[])))

-- name: list_possibly_delayed_subscriptions
-- List the subscriptions whose deliveries may be delayed, for read_delivery_delay_reasons to examine.
-- The caller may truncate the list, so those with rare reasons come first.
-- The rest are in hash order, so that any part of the list is a fair sample.
WITH RECURSIVE
{stuck_work_ctes},
lane AS ({non_empty_lanes_subquery(true)}),
suspects (id, rank) AS (
    SELECT h.subscription_id, 0 FROM webhook_releases h
    UNION ALL
    SELECT a.subscription_id, 0 FROM set_aside a
    UNION ALL
    SELECT u.subscription_id, 0 FROM unreaped u
    UNION ALL
    SELECT h.subscription_id, CASE h.lane WHEN 2 THEN 0 ELSE 1 END FROM lane h
     WHERE h.lane = 2 OR (h.lane = 0 AND h.head < (SELECT late FROM t))
    UNION ALL
    SELECT s.id, 2 FROM lane s(id) CROSS JOIN LATERAL ({delivery_on_hold_subquery}) d
     WHERE cardinality((SELECT webhook_held_types())) > 0
    UNION ALL
    SELECT s.id, 1
      FROM (SELECT DISTINCT u.whose FROM unfanned u) w
     CROSS JOIN LATERAL (SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = w.whose OFFSET 0) s
    UNION ALL
    SELECT s.id, 1 FROM webhook_subscriptions s
     WHERE s.tenant IS NULL AND EXISTS (SELECT FROM unfanned u WHERE u.whose = '')
    UNION ALL
    SELECT (SELECT l.subscription_id FROM webhook_deliveries l WHERE l.id = d.id), 0
      FROM (SELECT d.id, d.last_error FROM webhook_deliveries d
             WHERE d.dead_at > (SELECT now FROM t) - %(lost_for)s ORDER BY d.dead_at DESC LIMIT 10 * %(maximum)s) d
     WHERE d.last_error = ANY (%(losses)s::text[])
)
SELECT o.id
  FROM (SELECT o.id, min(o.rank) AS rank FROM suspects o GROUP BY o.id) o
 WHERE (SELECT {is_active} FROM webhook_subscriptions s WHERE s.id = o.id) IS NOT FALSE
 ORDER BY o.rank, uuid_hash(o.id)

-- name: list_subscription_ids_of_tenants
SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = ANY (%(tenants)s) AND s.removed_at IS NULL

-- name: count_total_and_paused
SELECT (SELECT count(*) FROM webhook_subscriptions s WHERE s.removed_at IS NULL) AS total,
       (SELECT count(*) FROM webhook_subscriptions s
         WHERE s.state = 'off' AND s.stop_cause = 'gone' AND s.removed_at IS NULL) AS gone,
       (SELECT count(*) FROM webhook_subscriptions s
         WHERE s.state = 'paused' AND s.removed_at IS NULL
           AND NOT {has_paused_tenant}) AS paused,
       (SELECT count(*) FROM webhook_subscriptions s
         WHERE s.state = 'paused' AND s.removed_at IS NULL
           AND NOT {has_paused_tenant}
           AND (s.stop_cause IN ('failing', 'gone') OR s.id IN (SELECT i.subscription_id FROM webhook_open_incidents i))) AS failing,
       (SELECT count(*)
          FROM webhook_tenants n
         CROSS JOIN LATERAL (
               SELECT FROM webhook_subscriptions s WHERE s.tenant = n.id AND s.removed_at IS NULL OFFSET 0) s
         WHERE {is_tenant_paused} AND n.removed_at IS NULL) AS tenant_paused

-- name: record_release_reasons
-- For each subscription and release reason, keep the latest released delivery as an example.
-- The column since, when these releases began, is kept if this one comes soon after the previous example was due.
-- After a longer gap it is reset.
INSERT INTO webhook_releases AS h (subscription_id, reason, message, example_id, seq, due_at, since, noted_at)
SELECT d.subscription_id, i.reason, i.message, d.id, d.seq,
       CASE WHEN {is_deferred} THEN d.deferred_from ELSE d.next_attempt_at END, t.now, t.now
  FROM unnest(%(ids)s::uuid[], %(reasons)s::text[], %(messages)s::text[]) AS i(id, reason, message)
 CROSS JOIN {now_subquery} t
 CROSS JOIN LATERAL (SELECT * FROM webhook_deliveries d WHERE d.id = i.id AND d.next_attempt_at IS NOT NULL OFFSET 0) d
 ORDER BY d.subscription_id, i.reason
ON CONFLICT (subscription_id, reason) DO UPDATE
   SET message = excluded.message, example_id = excluded.example_id, seq = excluded.seq, due_at = excluded.due_at,
       noted_at = excluded.noted_at,
       since = CASE WHEN excluded.noted_at < h.due_at + 2 * %(fresh)s::interval THEN h.since ELSE excluded.since END

-- name: delete_old_release_reasons
DELETE FROM webhook_releases
 WHERE (subscription_id, reason) IN (SELECT h.subscription_id, h.reason FROM webhook_releases h
                                      WHERE h.due_at < fencepost_now() - %(late)s LIMIT %(limit)s
                                        FOR UPDATE SKIP LOCKED)
