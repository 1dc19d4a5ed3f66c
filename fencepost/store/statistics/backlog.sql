-- Backlog counts. Every capped count has an ORDER BY that matches an index; without it the planner may scan the table.

-- name: subscription_condition
d.subscription_id = %(sub)s

-- name: tenant_subscriptions_condition
-- A tenant's deliveries, without those from before their subscription had a tenant.
-- The coalesce keeps the condition on d.tenant from affecting the choice of index.
d.subscription_id = ANY (%(subs)s::uuid[]) AND coalesce(d.tenant, '') <> ''

-- name: tenant_condition
d.tenant = %(tenant)s AND {scope}

-- name: is_endpoint_down
-- Whether deliveries of lane l's subscription wait for their endpoint.
(SELECT true FROM webhook_deliveries d
  WHERE {is_deferred} AND d.deferred_for = 'endpoint' AND d.subscription_id = l.subscription_id
  ORDER BY d.event_type COLLATE "C" LIMIT 1) IS NOT NULL

-- name: is_due_later
-- Delivery d is in lane l and not due yet. The range ends before those that are on hold.
d.worker_id IS NULL AND d.subscription_id = l.subscription_id AND d.{lane} = l.lane
AND d.next_attempt_at > t.now AND d.next_attempt_at < t.now + interval '500 days'

-- name: due_later_subquery
-- Lane l's deliveries that are neither due nor deferred.
-- Nearly all of a down endpoint's deliveries are deferred, and the index does not show which.
-- So at most l.reach of them are read from the table.
(SELECT FROM webhook_deliveries d WHERE NOT l.is_down AND {is_due_later} ORDER BY d.next_attempt_at LIMIT %(maximum)s)
UNION ALL
SELECT
  FROM (SELECT d.* FROM webhook_deliveries d
         WHERE l.is_down AND {is_due_later} ORDER BY d.next_attempt_at LIMIT l.reach) d
 WHERE ({is_deferred}) IS NOT TRUE

-- name: count_deferred(reason)
-- A delivery whose last request is due counts as waiting instead.
SELECT count(*)
  FROM (SELECT
          FROM (SELECT d.next_attempt_at FROM webhook_deliveries d
                 WHERE {is_deferred} AND d.deferred_for = {reason} AND {scope}
                 ORDER BY d.subscription_id, d.event_type COLLATE "C"
                 LIMIT 2 * %(maximum)s::bigint) d
         WHERE d.next_attempt_at > t.now
         LIMIT %(maximum)s) c

-- name: outer_subscription_condition
d.subscription_id = o.id

-- name: outbox_subquery
SELECT FROM webhook_tenant_outbox o ORDER BY o.id LIMIT %(maximum)s

-- name: tenant_outbox_subquery
SELECT FROM webhook_tenant_outbox o WHERE o.tenant = %(tenant)s ORDER BY o.id LIMIT %(maximum)s

-- name: subscription_outbox_subquery
-- The oldest events in the outbox that match the subscription's event types. Its filter may still drop them.
SELECT
  FROM webhook_subscriptions s
 CROSS JOIN LATERAL (
       (SELECT o.event_id, o.tenant FROM webhook_tenant_outbox o
         WHERE s.tenant <> '*' AND o.tenant = s.tenant ORDER BY o.id LIMIT %(maximum)s)
       UNION ALL
       (SELECT o.event_id, o.tenant FROM webhook_tenant_outbox o
         WHERE coalesce(s.tenant, '*') = '*' ORDER BY o.id LIMIT %(maximum)s)) o
 CROSS JOIN LATERAL (SELECT * FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e
 WHERE s.id = %(sub)s AND s.removed_at IS NULL AND s.created_at <= e.created_at
   AND (s.tenant IS NOT NULL OR o.tenant IS NULL) AND coalesce(s.tenant = %(tenant)s, %(tenant)s::text IS NULL)
   AND coalesce(s.id = e.only_subscription_id,
                fencepost_takes_type({patterns_in_force}, e.event_type)
                AND NOT {is_own_type(e.event_type)})

-- name: read_backlog
-- Counts the backlog lane by lane.
-- A lane is indexed by due time, so its due and its not yet due deliveries are each one range.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
lane AS ({lanes}),
deferred AS MATERIALIZED (SELECT ({count_deferred('endpoint')}) AS down, ({count_deferred('hold')}) AS on_hold FROM t),
marked AS MATERIALIZED (
    SELECT l.*, 1 + %(maximum)s / greatest(1, count(*) FILTER (WHERE l.is_down) OVER ()) AS reach
      FROM (SELECT l.*, (SELECT down > 0 FROM deferred) AND {is_endpoint_down} AS is_down FROM lane l OFFSET 0) l
),
-- The lanes that have a due delivery.
place AS MATERIALIZED (
    SELECT l.subscription_id, l.lane, l.head, t.now,
           {is_subscription_paused(l.subscription_id)} AS is_paused
      FROM lane l
      JOIN t ON l.head <= t.now
),
due AS NOT MATERIALIZED (
    SELECT p.is_paused
      FROM place p
     CROSS JOIN LATERAL (
           SELECT
             FROM webhook_deliveries d
            WHERE {is_waiting}
              AND d.subscription_id = p.subscription_id AND d.{lane} = p.lane AND d.next_attempt_at <= p.now
            ORDER BY d.next_attempt_at
            LIMIT %(maximum)s) d
)
SELECT least(n.queued + n.paused, %(maximum)s) AS waiting, n.queued, n.paused,
       (SELECT min(p.head) FROM place p WHERE NOT p.is_paused) AS oldest_due_at,
       (SELECT p.head FROM (SELECT * FROM place WHERE NOT is_paused ORDER BY head OFFSET 0) p
         WHERE (SELECT {is_paced_by_customer} FROM webhook_subscriptions s WHERE s.id = p.subscription_id) IS NOT TRUE
         ORDER BY p.head LIMIT 1) AS oldest_late_at,
       (SELECT count(*)
          FROM (SELECT FROM marked l CROSS JOIN LATERAL ({due_later_subquery}) d LIMIT %(maximum)s) c) AS sleeping,
       (SELECT down FROM deferred), (SELECT on_hold FROM deferred),
       (SELECT count(*) FROM ({events}) c) AS in_outbox,
       (SELECT min(CASE WHEN l.head > t.now AND (SELECT on_hold = 0 FROM deferred) THEN l.head ELSE (
                   SELECT d.next_attempt_at FROM webhook_deliveries d
                    WHERE {is_due_later} ORDER BY d.next_attempt_at LIMIT 1) END)
          FROM marked l WHERE NOT l.is_down) AS next_due_at,
       (SELECT count(*)
          FROM (SELECT
                  FROM webhook_deliveries d
                 WHERE d.worker_id IS NOT NULL AND {scope}
                 ORDER BY d.subscription_id, d.id
                 LIMIT %(maximum)s) c) AS in_flight,
       (SELECT count(*)
          FROM (SELECT
                  FROM webhook_deliveries d
                 WHERE {is_undiscarded_dead_letter} AND {scope}
                 -- This order matches the index of dead letter groups, which allows an index-only scan.
                 ORDER BY d.subscription_id, coalesce(d.last_error, ''), coalesce(d.last_status, 0)
                 LIMIT %(max_dead)s) c) AS dead,
       -- The oldest dead letter that is not discarded, searched for among the oldest few only.
       (SELECT min(d.dead_at) FILTER (WHERE d.discarded_at IS NULL)
          FROM (SELECT d.dead_at, d.discarded_at
                  FROM webhook_deliveries d
                 WHERE d.dead_at IS NOT NULL AND {time_index_scope}
                 ORDER BY d.dead_at
                 LIMIT %(few)s) d) AS oldest_dead_at
  FROM t
 CROSS JOIN (SELECT (SELECT count(*) FROM (SELECT FROM due WHERE NOT is_paused LIMIT %(maximum)s) c) AS queued,
                    (SELECT count(*) FROM (SELECT FROM due WHERE is_paused LIMIT %(maximum)s) c) AS paused
             OFFSET 0) n

-- name: count_replayable_dead_letters
SELECT count(*)
  FROM (SELECT
          FROM webhook_subscriptions s
         CROSS JOIN LATERAL (
               SELECT FROM webhook_deliveries d
                WHERE {is_undiscarded_dead_letter} AND d.subscription_id = s.id AND coalesce(d.tenant, '') <> ''
                  AND coalesce(d.last_error, '') <> 'payload_erased'
                -- This order matches the index of dead letter groups.
                ORDER BY coalesce(d.last_error, ''), coalesce(d.last_status, 0)
                LIMIT %(maximum)s) d
         WHERE s.tenant = %(tenant)s AND s.removed_at IS NULL
         LIMIT %(maximum)s) c

-- name: read_percent_to_sample
SELECT least(100, 100.0 * %(pages)s * current_setting('block_size')::integer
             / greatest(1, pg_relation_size('webhook_deliveries')))::real

-- name: sample_backlog
-- Sample the same pages every time, so that the estimate changes only when the backlog does.
WITH t AS MATERIALIZED (SELECT fencepost_now() AS now)
SELECT coalesce(sum(d.due), 0) AS waiting, coalesce(sum(d.due) FILTER (WHERE s.is_paused), 0) AS paused,
       coalesce(sum(d.later) FILTER (WHERE d.reason IS NULL), 0) AS sleeping,
       coalesce(sum(d.later) FILTER (WHERE d.reason = 'endpoint'), 0) AS down,
       coalesce(sum(d.later) FILTER (WHERE d.reason = 'hold'), 0) AS on_hold, coalesce(sum(d.in_flight), 0) AS in_flight
  FROM (SELECT d.subscription_id, CASE WHEN {is_deferred} THEN d.deferred_for END AS reason,
               count(d.worker_id) AS in_flight,
               count(*) FILTER (WHERE d.worker_id IS NULL AND d.next_attempt_at <= (SELECT now FROM t)) AS due,
               count(*) FILTER (WHERE d.worker_id IS NULL AND d.next_attempt_at > (SELECT now FROM t)) AS later
          FROM webhook_deliveries d TABLESAMPLE SYSTEM (%(percent)s) REPEATABLE (0)
         WHERE d.next_attempt_at IS NOT NULL
         GROUP BY 1, 2) d
  LEFT JOIN LATERAL (
       SELECT {is_sending_paused} AS is_paused
         FROM webhook_subscriptions s WHERE s.id = d.subscription_id AND s.removed_at IS NULL OFFSET 0) s ON true

-- name: read_subscription_backlogs
WITH t AS MATERIALIZED (SELECT fencepost_now() AS now)
SELECT o.id, waiting.count AS waiting, sleeping.count AS sleeping, dead.count AS dead,
       CASE WHEN waiting.count > 0 AND {is_subscription_paused(o.id)} THEN waiting.count ELSE 0 END AS paused,
       ({count_deferred('endpoint')}) AS down, ({count_deferred('hold')}) AS on_hold
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN t
 CROSS JOIN LATERAL (
       SELECT count(*)
         FROM (SELECT
                 FROM unnest(ARRAY[{lanes}]) AS l(lane)
                CROSS JOIN LATERAL (
                      SELECT
                        FROM webhook_deliveries d
                       WHERE {is_waiting}
                         AND d.subscription_id = o.id AND d.{lane} = l.lane AND d.next_attempt_at <= t.now
                       ORDER BY d.next_attempt_at
                       LIMIT %(maximum)s) d
                LIMIT %(maximum)s) c) waiting
 CROSS JOIN LATERAL (
       SELECT count(*)
         FROM (SELECT
                 FROM (SELECT l.*, {is_endpoint_down} AS is_down, %(maximum)s AS reach
                         FROM (SELECT o.id AS subscription_id, unnest(ARRAY[{lanes}]) AS lane) l OFFSET 0) l
                CROSS JOIN LATERAL ({due_later_subquery}) d
                LIMIT %(maximum)s) c) sleeping
 CROSS JOIN LATERAL (
       SELECT count(*)
         FROM (SELECT
                 FROM webhook_deliveries d
                WHERE {is_undiscarded_dead_letter} AND d.subscription_id = o.id
                ORDER BY coalesce(d.last_error, ''), coalesce(d.last_status, 0)
                LIMIT %(maximum)s) c) dead

-- name: list_paused_subscriptions
SELECT o.id FROM unnest(%(subs)s::uuid[]) AS o(id) WHERE {is_subscription_paused(o.id)}

-- name: count_due_by_subscription
-- Counts each subscription's due deliveries.
-- The counts are capped and so often tie; then the subscription whose delivery has been due for longest comes first.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
lane AS ({lanes})
SELECT l.subscription_id AS id, least(count(*), %(maximum)s) AS count, min(d.next_attempt_at) AS since
  FROM lane l
 CROSS JOIN t
 CROSS JOIN LATERAL (
       SELECT d.next_attempt_at
         FROM webhook_deliveries d
        WHERE {is_waiting}
          AND d.subscription_id = l.subscription_id AND d.{lane} = l.lane AND d.next_attempt_at <= t.now
        ORDER BY d.next_attempt_at
        LIMIT %(maximum)s) d
 GROUP BY l.subscription_id
 ORDER BY count DESC, since, l.subscription_id

-- name: count_fenced_writes
SELECT count(*) AS count, max(f.noted_at) AS last_at, (array_agg(f.delivery_id ORDER BY f.noted_at DESC))[1] AS last_id
  FROM (SELECT f.noted_at, f.delivery_id
          FROM webhook_fenced_writes f
         WHERE f.noted_at > (SELECT fencepost_now() - %(lately)s)
         ORDER BY f.noted_at DESC
         LIMIT %(maximum)s) f
 WHERE (%(sub)s::uuid IS NULL
        OR (SELECT d.subscription_id FROM webhook_deliveries d WHERE d.id = f.delivery_id) = %(sub)s)
   AND (%(tenant)s::text IS NULL OR (SELECT d.tenant FROM webhook_deliveries d WHERE d.id = f.delivery_id) = %(tenant)s)
