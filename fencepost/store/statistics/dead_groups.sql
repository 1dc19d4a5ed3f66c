-- Dead letter groups, by subscription, error class and status.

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

-- name: dlq_group_subscription_condition
c.subscription_id = ANY (%(f_sub)s)

-- name: dlq_group_error_condition
c.error = ANY (%(f_err)s)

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
              AND coalesce(d.last_status, 0) = c.status AND {is_undiscarded_dead_letter}
            ORDER BY d.dead_at, d.id
            LIMIT 1) f
     CROSS JOIN LATERAL (
           SELECT d.dead_at, d.id FROM webhook_deliveries d
            WHERE d.subscription_id = c.subscription_id AND coalesce(d.last_error, '') = c.error
              AND coalesce(d.last_status, 0) = c.status AND {is_undiscarded_dead_letter}
            ORDER BY d.dead_at DESC, d.id DESC
            LIMIT 1) l
     LIMIT %(shown)s
)
SELECT c.subscription_id, c.error, c.status, c.count,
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
  FROM (SELECT d.id, d.dead_at, d.subscription_id, coalesce(d.last_error, '') AS error,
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
SELECT d.id, d.tenant, s.name AS subscription, s.removed_at IS NOT NULL OR s.id IS NULL AS is_removed,
       f.error_message AS said
  FROM webhook_deliveries d
  LEFT JOIN webhook_subscriptions s ON s.id = d.subscription_id
  LEFT JOIN LATERAL (
       SELECT a.error_message
         FROM webhook_delivery_attempts a
        WHERE a.delivery_id = d.id AND a.state IN ('FAILED', 'LEASE_EXPIRED')
        ORDER BY a.seq DESC
        LIMIT 1) f ON true
 WHERE d.id = ANY (%(ids)s)
