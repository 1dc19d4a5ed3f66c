-- Dead letter groups (by subscription, error class and status), last failures and backlog counts. Every capped
-- count has an ORDER BY that matches an index; without it the planner may scan the table.

-- name: is_dlq_recount_due
SELECT due_at <= fencepost_now() FROM webhook_dead_groups_counted

-- name: try_lock_dlq_recount
SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_dead_groups', 0))

-- name: force_index_only_scan
-- Force an index-only scan for the recount of dead letters:
-- it takes a third of the time even if half the rows are dead letters.
-- Use no parallel workers, because the count is not urgent and sending needs the cores.
-- A sort would read past the end of the batch.
SELECT set_config('enable_seqscan', 'off', true), set_config('max_parallel_workers_per_gather', '0', true),
       set_config('enable_sort', 'off', true), set_config('enable_incremental_sort', 'off', true),
       set_config('jit', 'off', true)

-- name: recount_dead_letters
-- Counts the next dead letters into webhook_dead_groups. Groups that have not changed are not rewritten.
-- The last group of a full batch may be incomplete, so it is returned instead, and the next batch adds to it.
WITH
batch AS MATERIALIZED (
    SELECT subscription_id, error, status, count(*) AS count, min(dead_at) AS first_at, max(dead_at) AS last_at
      FROM (SELECT subscription_id, coalesce(last_error, '') AS error, coalesce(last_status, 0) AS status, dead_at
              FROM webhook_deliveries
             WHERE dead_at IS NOT NULL AND discarded_at IS NULL
               AND (subscription_id, coalesce(last_error, ''), coalesce(last_status, 0), dead_at)
                   > (%(subscription_id)s, %(error)s::text, %(status)s::int, %(last_at)s)
             ORDER BY 1, 2, 3, 4
             FETCH FIRST (%(rows)s) ROWS WITH TIES) d
     GROUP BY 1, 2, 3
),
counted AS MATERIALIZED (
    SELECT subscription_id, error, status, sum(count)::bigint AS count,
           min(first_at) AS first_at, max(last_at) AS last_at
      FROM (SELECT * FROM batch
            UNION ALL
            SELECT %(subscription_id)s, %(error)s, %(status)s, %(count)s, %(first_at)s, %(last_at)s
             WHERE %(count)s > 0) g
     GROUP BY 1, 2, 3
),
unfinished AS MATERIALIZED (
    SELECT * FROM counted WHERE (SELECT sum(count) FROM batch) >= %(rows)s ORDER BY 1 DESC, 2 DESC, 3 DESC LIMIT 1
),
forgotten AS (
    DELETE FROM webhook_dead_groups
     WHERE (subscription_id, error, status) IN (
           SELECT subscription_id, error, status FROM webhook_dead_groups
            WHERE (subscription_id, error, status) > (%(subscription_id)s, %(error)s, %(status)s)
              AND (subscription_id, error, status) < ALL (SELECT subscription_id, error, status FROM unfinished)
              AND subscription_id <= coalesce((SELECT subscription_id FROM unfinished), repeat('f', 32)::uuid)
           EXCEPT SELECT subscription_id, error, status FROM counted)
),
written AS (
    INSERT INTO webhook_dead_groups AS c (subscription_id, error, status, count, first_at, last_at)
    SELECT * FROM counted EXCEPT SELECT * FROM unfinished
    ON CONFLICT (subscription_id, error, status)
    DO UPDATE SET count = excluded.count, first_at = excluded.first_at, last_at = excluded.last_at
     WHERE (c.count, c.first_at, c.last_at) IS DISTINCT FROM (excluded.count, excluded.first_at, excluded.last_at)
)
SELECT * FROM unfinished

-- name: extend_dlq_recount
-- Postpone the next recount, so that another worker starts over only if this one stops counting.
UPDATE webhook_dead_groups_counted SET due_at = fencepost_now() + interval '1 minute'
RETURNING %(spent)s + (clock_timestamp() - transaction_timestamp())

-- name: finish_dlq_recount
-- Schedule the next recount so that counting takes at most a fiftieth of the time, and at least ten seconds from now.
UPDATE webhook_dead_groups_counted
   SET as_of = %(as_of)s,
       due_at = fencepost_now()
                + greatest(interval '10 seconds', 50 * (%(spent)s + (clock_timestamp() - transaction_timestamp())))

-- name: read_dlq_counts_cached_at
SELECT t.as_of
  FROM webhook_dead_groups_counted t
 WHERE (SELECT sum(c.count) FROM webhook_dead_groups c WHERE {conditions}) > %(few)s

-- name: sum_cached_dlq_counts
SELECT sum(count) FROM webhook_dead_groups

-- name: read_last_dlq_entry_time
SELECT max(r.starts_at)
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN unnest('{1,60}'::integer[]) AS l(minutes)
 CROSS JOIN LATERAL (
       SELECT r.starts_at FROM webhook_rollups r
        WHERE r.subscription_id = o.id AND r.minutes = l.minutes AND r.dead > 0
        ORDER BY r.starts_at DESC
        LIMIT 1) r

-- name: no_condition
true

-- name: dlq_group_subscription_condition
c.subscription_id = ANY (%(f_sub)s)

-- name: dlq_group_error_condition
c.error = ANY (%(f_err)s) AND (c.error <> 'http_5xx' OR coalesce((c.status <> 0) = %(f_answered)s::boolean, true))

-- name: dlq_group_status_condition
EXISTS (SELECT FROM unnest(%(f_code_low)s::bigint[], %(f_code_high)s::bigint[]) AS r(low, high)
         WHERE c.status BETWEEN r.low AND r.high)

-- name: read_cached_dlq_groups
-- The largest dead letter groups by their cached counts.
-- For the groups that are displayed, the first and last dead letter are read from the index,
-- and a group that has none left is dropped.
WITH
largest AS MATERIALIZED (
    SELECT c.*, row_number() OVER () AS rank
      FROM (SELECT c.* FROM webhook_dead_groups c
             WHERE {conditions}
             ORDER BY c.count DESC, c.subscription_id, c.error, c.status
             LIMIT %(maximum)s) c
),
shown AS MATERIALIZED (
    SELECT c.rank, f.dead_at AS first_at, l.dead_at AS last_at, l.id
      FROM largest c
     CROSS JOIN LATERAL (
           SELECT d.dead_at FROM webhook_deliveries d
            WHERE d.subscription_id = c.subscription_id AND coalesce(d.last_error, '') = c.error
              AND coalesce(d.last_status, 0) = c.status AND d.dead_at IS NOT NULL AND d.discarded_at IS NULL
            ORDER BY d.dead_at, d.id
            LIMIT 1) f
     CROSS JOIN LATERAL (
           SELECT d.dead_at, d.id FROM webhook_deliveries d
            WHERE d.subscription_id = c.subscription_id AND coalesce(d.last_error, '') = c.error
              AND coalesce(d.last_status, 0) = c.status AND d.dead_at IS NOT NULL AND d.discarded_at IS NULL
            ORDER BY d.dead_at DESC, d.id DESC
            LIMIT 1) l
     LIMIT %(shown)s
)
SELECT c.subscription_id, webhook_error(c.error, c.status) AS error, c.status, c.count,
       coalesce(s.first_at, c.first_at) AS first_at, coalesce(s.last_at, c.last_at) AS last_at,
       s.id AS sample_id, true AS is_all
  FROM largest c
  LEFT JOIN shown s ON s.rank = c.rank
 WHERE s.id IS NOT NULL
       OR (c.first_at IS NOT NULL AND c.rank > (SELECT rank FROM shown ORDER BY rank OFFSET %(shown)s - 1))
 ORDER BY c.rank

-- name: group_newest_dead_letters
-- Counts the newest dead letters by group, without using the cached counts.
SELECT d.subscription_id, d.error, d.status, count(*) AS count, min(d.dead_at) AS first_at, max(d.dead_at) AS last_at,
       (array_agg(d.id ORDER BY d.dead_at DESC, d.id DESC))[1] AS sample_id,
       sum(count(*)) OVER () < %(newest)s AS is_all
  FROM (SELECT d.id, d.dead_at, d.subscription_id, coalesce(webhook_error(d.last_error, d.last_status), '') AS error,
               coalesce(d.last_status, 0) AS status
          FROM webhook_deliveries d
         WHERE {conditions}
         ORDER BY d.dead_at DESC, d.id DESC
         LIMIT %(newest)s) d
 GROUP BY d.subscription_id, d.error, d.status
 ORDER BY count DESC, d.subscription_id, d.error, d.status
 LIMIT %(maximum)s

-- name: read_dlq_group_samples
-- For the example delivery of each dead letter group:
-- its last error message, and whether its subscription still exists.
-- The trail lookup repeats the list of ids so that the planner can prune the trail's daily partitions.
SELECT d.id, d.tenant, s.name AS subscription, s.removed_at IS NOT NULL OR s.id IS NULL AS is_removed,
       f.error_message AS said
  FROM webhook_deliveries d
  LEFT JOIN webhook_subscriptions s ON s.id = d.subscription_id
  LEFT JOIN LATERAL (
       SELECT a.error_message
         FROM webhook_delivery_attempts a
        WHERE a.delivery_id = d.id AND a.delivery_id = ANY (%(ids)s) AND a.state IN ('FAILED', 'LEASE_EXPIRED')
        ORDER BY a.seq DESC
        LIMIT 1) f ON true
 WHERE d.id = ANY (%(ids)s)

-- name: list_tenants_of_subscriptions
SELECT s.tenant
  FROM unnest(%(subs)s::uuid[]) WITH ORDINALITY AS o(id, place)
  JOIN webhook_subscriptions s ON s.id = o.id
 WHERE s.tenant <> '*'
 GROUP BY s.tenant
 ORDER BY min(o.place)

-- name: subscription_condition
d.subscription_id = %(sub)s

-- name: tenant_subscriptions_condition
-- A tenant's deliveries, without those from before their subscription had a tenant.
-- The coalesce keeps the condition on d.tenant from affecting the choice of index.
d.subscription_id = ANY (%(subs)s::uuid[]) AND coalesce(d.tenant, '') <> ''

-- name: tenant_condition
d.tenant = %(tenant)s AND {scope}

-- name: non_empty_lanes_subquery
-- A skip scan over the non-empty lanes. The column head is the due time of a lane's first delivery.
(SELECT d.subscription_id, d.lane, d.next_attempt_at AS head
   FROM webhook_deliveries d
  WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND {scope}
  ORDER BY d.subscription_id, d.lane, d.next_attempt_at
  LIMIT 1)
UNION ALL
SELECT following.*
  FROM lane l
 CROSS JOIN LATERAL (
       SELECT d.subscription_id, d.lane, d.next_attempt_at
         FROM webhook_deliveries d
        WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND {scope}
          AND (d.subscription_id, d.lane) > (l.subscription_id, l.lane)
        ORDER BY d.subscription_id, d.lane, d.next_attempt_at
        LIMIT 1) following

-- name: tenant_lanes_subquery
-- The per-tenant counterpart of non_empty_lanes_subquery.
-- The per-tenant index has the tenant in place of the lane,
-- so this returns one row for each subscription, with the tenant in the column lane.
SELECT s.id AS subscription_id, %(tenant)s::text AS lane, d.next_attempt_at AS head
  FROM unnest(%(subs)s::uuid[]) AS s(id)
 CROSS JOIN LATERAL (
       SELECT d.next_attempt_at FROM webhook_deliveries d
        WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
          AND d.subscription_id = s.id AND d.tenant = %(tenant)s
        ORDER BY d.next_attempt_at
        LIMIT 1) d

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

-- name: count_deferred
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
SELECT FROM webhook_outboxes o ORDER BY o.id LIMIT %(maximum)s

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
       (SELECT o.event_id, o.tenant FROM webhook_outboxes o
         WHERE coalesce(s.tenant, '*') = '*' ORDER BY o.id LIMIT %(maximum)s)) o
 CROSS JOIN LATERAL (SELECT * FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e
 WHERE s.id = %(sub)s AND s.removed_at IS NULL AND s.created_at <= e.created_at
   AND (s.tenant IS NOT NULL OR o.tenant IS NULL) AND coalesce(s.tenant = %(tenant)s, %(tenant)s::text IS NULL)
   AND coalesce(s.id = e.only_subscription_id,
                e.event_type LIKE ANY (s.event_type_patterns || s.tenant_patterns)
                AND e.event_type NOT LIKE 'fencepost.%%')

-- name: read_backlog
-- Counts the backlog lane by lane.
-- A lane is indexed by due time, so its due and its not yet due deliveries are each one range.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
lane AS ({lanes}),
deferred AS MATERIALIZED (SELECT ({count_down}) AS down, ({count_on_hold}) AS on_hold FROM t),
marked AS MATERIALIZED (
    SELECT l.*, 1 + %(maximum)s / greatest(1, count(*) FILTER (WHERE l.is_down) OVER ()) AS reach
      FROM (SELECT l.*, (SELECT down > 0 FROM deferred) AND {is_endpoint_down} AS is_down FROM lane l OFFSET 0) l
),
-- The lanes that have a due delivery.
place AS MATERIALIZED (
    SELECT l.subscription_id, l.lane, l.head, t.now,
           (SELECT s.state = 'paused'
                   OR (SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant) IS NOT NULL
              FROM webhook_subscriptions s
             WHERE s.id = l.subscription_id AND s.removed_at IS NULL) IS TRUE AS is_paused
      FROM lane l
      JOIN t ON l.head <= t.now
),
due AS NOT MATERIALIZED (
    SELECT p.is_paused
      FROM place p
     CROSS JOIN LATERAL (
           SELECT
             FROM webhook_deliveries d
            WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
              AND d.subscription_id = p.subscription_id AND d.{lane} = p.lane AND d.next_attempt_at <= p.now
            ORDER BY d.next_attempt_at
            LIMIT %(maximum)s) d
)
SELECT (SELECT count(*) FROM (SELECT FROM due LIMIT %(maximum)s) c) AS waiting,
       (SELECT count(*) FROM (SELECT FROM due WHERE is_paused LIMIT %(maximum)s) c) AS held,
       (SELECT min(p.head) FROM place p WHERE NOT p.is_paused) AS oldest_due_at,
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
                 WHERE d.dead_at IS NOT NULL AND d.discarded_at IS NULL AND {scope}
                 -- This order matches the index of dead letter groups, which allows an index-only scan.
                 ORDER BY d.subscription_id, coalesce(d.last_error, ''), coalesce(d.last_status, 0)
                 LIMIT %(max_dead)s) c) AS dead,
       (SELECT count(*)
          FROM (SELECT
                  FROM webhook_deliveries d
                 WHERE d.dead_at >= t.now - %(lately)s AND d.discarded_at IS NULL AND {time_index_scope}
                 ORDER BY d.dead_at DESC
                 LIMIT %(max_dead)s) c) AS dead_lately,
       -- The oldest dead letter that is not discarded, searched for among the oldest few only.
       (SELECT min(d.dead_at) FILTER (WHERE d.discarded_at IS NULL)
          FROM (SELECT d.dead_at, d.discarded_at
                  FROM webhook_deliveries d
                 WHERE d.dead_at IS NOT NULL AND {time_index_scope}
                 ORDER BY d.dead_at
                 LIMIT %(few)s) d) AS oldest_dead_at
  FROM t

-- name: read_percent_to_sample
SELECT least(100, 100.0 * %(pages)s * current_setting('block_size')::integer
             / greatest(1, pg_relation_size('webhook_deliveries')))::real

-- name: sample_backlog
-- Sample the same pages every time, so that the estimate changes only when the backlog does.
WITH t AS MATERIALIZED (SELECT fencepost_now() AS now)
SELECT coalesce(sum(d.due), 0) AS waiting, coalesce(sum(d.due) FILTER (WHERE s.is_paused), 0) AS held,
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
       SELECT s.state = 'paused'
              OR (SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant) IS NOT NULL AS is_paused
         FROM webhook_subscriptions s WHERE s.id = d.subscription_id AND s.removed_at IS NULL OFFSET 0) s ON true

-- name: read_subscription_backlogs
WITH t AS MATERIALIZED (SELECT fencepost_now() AS now)
SELECT o.id, waiting.count AS waiting, sleeping.count AS sleeping, dead.count AS dead,
       ({count_down}) AS down, ({count_on_hold}) AS on_hold
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN t
 CROSS JOIN LATERAL (
       SELECT count(*)
         FROM (SELECT
                 FROM unnest(ARRAY[{lanes}]) AS l(lane)
                CROSS JOIN LATERAL (
                      SELECT
                        FROM webhook_deliveries d
                       WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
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
                WHERE d.dead_at IS NOT NULL AND d.discarded_at IS NULL AND d.subscription_id = o.id
                ORDER BY coalesce(d.last_error, ''), coalesce(d.last_status, 0)
                LIMIT %(maximum)s) c) dead

-- name: read_last_failures
-- Failure time is not indexed, so search the newest failed deliveries and the newest dead letter.
SELECT o.id, f.delivery_id, f.attempt, f.status, f.error, f.at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (
       SELECT d.id AS delivery_id, d.attempt_count AS attempt, d.last_status AS status,
              webhook_error(d.last_error, d.last_status) AS error, coalesce(d.dead_at, d.updated_at) AS at
         FROM ((SELECT d.*
                  FROM webhook_deliveries d
                 WHERE d.last_error IS NOT NULL AND d.subscription_id = o.id
                 ORDER BY d.id DESC
                 LIMIT %(newest)s)
               UNION ALL
               (SELECT d.*
                  FROM webhook_deliveries d
                 WHERE d.dead_at IS NOT NULL AND d.subscription_id = o.id AND NOT fencepost_is_test(d.event_type)
                 ORDER BY d.dead_at DESC
                 LIMIT 1)) d
        WHERE d.last_error IS NOT NULL AND d.current_state IN ('RETRIED', 'DLQ') AND NOT fencepost_is_test(d.event_type)
          AND d.attempt_count > d.budget_start      -- ignore failures from before a replay
        ORDER BY coalesce(d.dead_at, d.updated_at) DESC, d.dead_at IS NULL, d.id DESC
        LIMIT 1) f

-- name: read_subscription_health
-- The time of the last response is not indexed, so search the newest deliveries.
-- While the endpoint fails, those may all be unsent, so also check the newest failed delivery.
SELECT s.id, CASE WHEN s.state = 'paused' THEN s.paused_at END AS paused_at, n.paused_at AS tenant_paused_at,
       f.began_at AS failing_since, a.id AS delivery_id, a.last_status AS status, a.updated_at AS at,
       webhook_error(a.last_error, a.last_status) AS error, s.updated_at AS changed_at
  FROM webhook_subscriptions s
  LEFT JOIN webhook_tenants n ON n.id = s.tenant AND n.paused_reason IS NOT NULL
  LEFT JOIN webhook_open_incidents f ON f.subscription_id = s.id
  LEFT JOIN LATERAL (
       SELECT d.*
         FROM ((SELECT d.* FROM webhook_deliveries d WHERE d.subscription_id = s.id ORDER BY d.id DESC LIMIT %(newest)s)
               UNION ALL
               (SELECT d.* FROM webhook_deliveries d
                 WHERE d.subscription_id = s.id AND d.last_error IS NOT NULL AND f.began_at IS NOT NULL
                   AND NOT fencepost_is_test(d.event_type)
                 ORDER BY d.id DESC LIMIT 1)) d
        WHERE d.current_state IN ('DELIVERED', 'RETRIED', 'DLQ')
          AND d.attempt_count > d.budget_start AND d.discarded_at IS NULL
          AND NOT fencepost_is_test(d.event_type)
        ORDER BY d.updated_at DESC, d.id DESC
        LIMIT 1) a ON true
 WHERE s.id = ANY (%(subs)s)

-- name: read_failure_streaks
-- The time of the last success is not indexed.
-- It is exact if the success is among the newest deliveries; otherwise the rollups give its minute or hour.
SELECT o.id, f.began_at AS failing_since,
       CASE WHEN f.began_at IS NOT NULL THEN (
           SELECT coalesce(d.dead_at, d.updated_at) FROM webhook_deliveries d
            WHERE d.last_error IS NOT NULL AND d.subscription_id = o.id AND NOT fencepost_is_test(d.event_type)
            ORDER BY d.id DESC LIMIT 1) END AS last_failure_at,
       greatest(recent.at, (
           SELECT max(r.starts_at)
             FROM unnest(ARRAY[1, 60]) AS l(minutes)
            CROSS JOIN LATERAL (
                  SELECT r.starts_at
                    FROM (SELECT r.starts_at, r.delivered FROM webhook_rollups r
                           WHERE r.subscription_id = o.id AND r.minutes = l.minutes
                             AND r.starts_at > coalesce(recent.at, '-infinity')
                           ORDER BY r.starts_at DESC LIMIT %(rollups)s) r
                   WHERE r.delivered > 0
                   ORDER BY r.starts_at DESC LIMIT 1) r)) AS last_success_at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
  LEFT JOIN LATERAL (SELECT f.began_at FROM webhook_open_incidents f WHERE f.subscription_id = o.id OFFSET 0) f ON true
 CROSS JOIN LATERAL (
       SELECT max(d.updated_at) AS at
         FROM (SELECT d.updated_at
                 FROM (SELECT d.updated_at, d.current_state, d.event_type FROM webhook_deliveries d
                        WHERE d.subscription_id = o.id ORDER BY d.id DESC LIMIT %(newest)s) d
                WHERE d.current_state = 'DELIVERED' AND NOT fencepost_is_test(d.event_type)
                LIMIT 5) d) recent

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
        WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
          AND d.subscription_id = l.subscription_id AND d.{lane} = l.lane AND d.next_attempt_at <= t.now
        ORDER BY d.next_attempt_at
        LIMIT %(maximum)s) d
 GROUP BY l.subscription_id
 ORDER BY count DESC, since, l.subscription_id

-- name: count_retrying_by_error
-- Group the deliveries that are being retried by subscription and error.
-- Search all waiting deliveries if there are few, and otherwise the newest failed ones.
-- Failures from before a replay are ignored.
-- Errors on the worker's side (local_error) and expired leases always count, because they may have used no attempt.
WITH
waiting AS MATERIALIZED (
    SELECT d.* FROM webhook_deliveries d
     WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND {indexed}
     ORDER BY d.subscription_id, d.lane, d.next_attempt_at
     LIMIT %(newest)s
),
failed AS MATERIALIZED (
    SELECT * FROM waiting WHERE last_error IS NOT NULL AND (SELECT count(*) FROM waiting) < %(newest)s
    UNION ALL
    SELECT * FROM (SELECT d.* FROM webhook_deliveries d
                    WHERE d.last_error IS NOT NULL AND {indexed} ORDER BY d.id DESC LIMIT %(newest)s) d
     WHERE (SELECT count(*) FROM waiting) = %(newest)s
)
SELECT d.subscription_id, webhook_error(d.last_error, d.last_status) AS error,
       coalesce(d.last_status, 0) AS status, count(*) AS count,
       min(CASE WHEN d.budget_start = 0 THEN coalesce(d.first_attempt_at, d.updated_at)
                ELSE d.updated_at END) AS first_at,
       max(d.updated_at) AS last_at, (array_agg(d.id ORDER BY d.id) FILTER (WHERE d.budget_start = 0))[1] AS oldest_id,
       (SELECT count(*) FROM failed) < %(newest)s AS is_all
  FROM failed d
 WHERE {conditions} AND (d.attempt_count > d.budget_start OR d.last_error IN ('local_error', 'lease_expired'))
 GROUP BY 1, 2, 3

-- name: read_first_attempt_times
-- Read the first attempts from the trail, because first_attempt_at moves forward while a delivery is overdue.
-- The ids are listed so that the planner can prune the trail's partitions.
SELECT a.delivery_id, min(a.created_at) FROM webhook_delivery_attempts a
 WHERE a.delivery_id = ANY (%(ids)s) AND a.state = 'ATTEMPTED'
 GROUP BY a.delivery_id

-- name: list_endpoint_origins
SELECT s.id, s.endpoint_origin, s.removed_at IS NOT NULL FROM webhook_subscriptions s WHERE s.id = ANY (%(subs)s)

-- name: count_outages
SELECT (SELECT count(*) FROM webhook_down_endpoints) AS down_endpoints,
       count(*) AS holds, min(h.started_at) AS held_since
  FROM webhook_sending_holds h WHERE h.released_at IS NULL

-- name: has_running_workers
SELECT EXISTS (SELECT FROM webhook_workers WHERE beat_at > fencepost_now() - %(silent_after)s AND state <> 'stopped')

-- name: count_by_http_status
SELECT d.last_status AS status, count(*),
       CASE WHEN d.last_status IS NULL THEN webhook_error(d.last_error, NULL) END AS error
  FROM (SELECT d.last_status, d.last_error
          FROM webhook_deliveries d
         WHERE d.subscription_id = %(sub)s
           AND d.id >= fencepost_uuid7_floor(%(since)s) AND d.created_at >= %(since)s
           AND d.id < fencepost_uuid7_floor(%(until)s + interval '1 millisecond') AND d.created_at < %(until)s
         ORDER BY d.id DESC
         LIMIT %(maximum)s) d
 GROUP BY 1, 3
 ORDER BY count(*) DESC, 1, 3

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
