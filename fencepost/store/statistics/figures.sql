-- Sums of rollups, and delivery counts for a window. Both exclude test events and alerts.

-- name: read_rolled_up_until
SELECT as_of FROM webhook_rollup_progress

-- name: read_rollup_coverage
SELECT p.begun_at, p.summed_upto, p.as_of,
       (SELECT min(r.starts_at)
          FROM unnest(%(subs)s::uuid[] || %(everything)s) AS o(id)
         CROSS JOIN LATERAL (
               SELECT r.starts_at FROM webhook_rollups r
                WHERE r.subscription_id = o.id AND r.minutes = 60
                ORDER BY r.starts_at
                LIMIT 1) r) AS kept_from
  FROM webhook_rollup_progress p

-- name: read_half_hour_sum_range
-- The time range that has half-hour sums.
-- It starts late enough that its minute rollups cannot be compacted into hours before the sums are read,
-- which would count those minutes twice.
SELECT greatest(p.folded_upto, date_bin('1 hour', fencepost_now() - %(kept)s, 'epoch')) + interval '1 hour' AS since,
       p.halves_upto AS until
  FROM webhook_rollup_progress p

-- name: read_rollup_checksum
-- A checksum of a window's rollups. Every change gives a row a higher transaction id, so summing the ids is enough.
SELECT coalesce(sum(r.written_in), 0)::bigint
  FROM {period_ranges_join} CROSS JOIN LATERAL ({rollups_in_range_subquery}) r

-- name: checksum_column
r.xmin::text::bigint AS written_in

-- name: tenant_checksum_column
-- The database views through which a tenant reads rollups have no xmin.
-- So for a tenant, the checksum in read_rollup_checksum sums the counters instead, which also rise with every change.
r.received::bigint + r.attempts + r.ended + r.failed + r.lease_expiries
+ r.replayed + r.discarded + r.fenced AS written_in

-- name: list_tenant_rollup_ids
-- A tenant's subscriptions, including removed ones, whose history still counts for the tenant.
SELECT s.id, s.tenant_since
  FROM webhook_subscriptions s
 WHERE s.tenant = %(tenant)s AND (%(subs)s::uuid[] IS NULL OR s.id = ANY (%(subs)s))

-- name: single_group_key
true

-- name: subscription_group_key
r.subscription_id

-- name: subscription_and_time_group_key
r.subscription_id || ' ' || greatest(0, floor(extract(epoch FROM r.starts_at - %(begins_at)s) / %(seconds)s))

-- name: time_group_key
greatest(1, width_bucket(r.starts_at, %(starts)s::timestamptz[]))

-- name: all_histograms_subquery
SELECT unnest(r.cells) AS cell, unnest(r.counts) AS count

-- name: chosen_histograms_subquery
-- A rollup's cells are numbered counters: first the DLQ reasons, then one histogram for each kind of duration.
-- The numbers are sorted, so a binary search (width_bucket) finds the DLQ reasons and the requested histograms.
SELECT u.cell, u.count
  FROM (SELECT unnest(r.cells[:c.reasons] || r.cells[c.first:c.last]) AS cell,
               unnest(r.counts[:c.reasons] || r.counts[c.first:c.last]) AS count
          FROM (SELECT width_bucket({width} - 1, r.cells) AS reasons,
                       width_bucket({low} * {width} - 1, r.cells) + 1 AS first,
                       width_bucket({high} * {width} + {width} - 1, r.cells) AS last) c) u
 WHERE u.cell < {width} OR u.cell / {width} = ANY (%(measures)s::integer[])

-- name: dlq_reasons_subquery
-- Read only the counts of DLQ reasons, which are the first few elements of a rollup's arrays.
SELECT u.cell, u.count
  FROM (SELECT unnest(r.cells[:{reasons}]) AS cell, unnest(r.counts[:{reasons}]) AS count) u
 WHERE u.cell < {width}

-- name: read_counters_and_histograms
-- Sums the rollups' counters and histograms, grouped by the caller's expression (key), such as the subscription.
-- The histogram arrays are unpacked by two unnest() calls in a SELECT list, which cost half as much as one in FROM.
WITH
r AS MATERIALIZED (
    SELECT {key} AS key, r.*
      FROM {period_ranges_join}
     CROSS JOIN LATERAL ({rollups_in_range_subquery}) r
),
packed AS (
    SELECT c.key, array_agg(c.cell) AS cells, array_agg(c.count) AS counts
      FROM (SELECT r.key, u.cell, sum(u.count)::bigint AS count
              FROM r
             CROSS JOIN LATERAL ({cells}) u
             GROUP BY r.key, u.cell) c
     GROUP BY c.key
)
SELECT t.*, coalesce(p.cells, '{{}}') AS cells, coalesce(p.counts, '{{}}') AS counts
  FROM (SELECT r.key, {counter_sum_columns} FROM r GROUP BY r.key) t
  LEFT JOIN packed p ON p.key = t.key

-- name: read_counters
-- Read only the rollups' counters, and skip the compressed histogram arrays that make up most of a row.
SELECT {key} AS key, {counter_sum_columns}
  FROM {period_ranges_join} CROSS JOIN LATERAL ({rollups_in_range_subquery}) r GROUP BY 1

-- name: counter_sum_columns
sum(r.received)::bigint AS received, sum(r.attempts)::bigint AS attempts, sum(r.ended)::bigint AS ended,
sum(r.retries)::bigint AS retries, sum(r.delivered)::bigint AS delivered,
sum(r.first_delivered)::bigint AS first_delivered,
sum(r.failed)::bigint AS failed, sum(r.lease_expiries)::bigint AS lease_expiries, sum(r.dead)::bigint AS dead,
sum(r.replayed)::bigint AS replayed, sum(r.discarded)::bigint AS discarded, sum(r.fenced)::bigint AS fenced

-- name: counter_columns
r.subscription_id, r.starts_at, r.received, r.attempts, r.ended, r.retries, r.delivered, r.first_delivered, r.failed,
r.lease_expiries, r.dead, r.replayed, r.discarded, r.fenced

-- name: read_all_time_counters
-- The all-time counters.
-- Each delivery is counted in exactly one place: a minute's rollup, an hour's, or the total of expired hours.
SELECT f.received + coalesce(r.received, 0) AS received, f.attempts + coalesce(r.attempts, 0) AS attempts,
       f.ended + coalesce(r.ended, 0) AS ended, f.retries + coalesce(r.retries, 0) AS retries,
       f.delivered + coalesce(r.delivered, 0) AS delivered,
       f.first_delivered + coalesce(r.first_delivered, 0) AS first_delivered,
       f.failed + coalesce(r.failed, 0) AS failed, f.lease_expiries + coalesce(r.lease_expiries, 0) AS lease_expiries,
       f.dead + coalesce(r.dead, 0) AS dead, f.replayed + coalesce(r.replayed, 0) AS replayed,
       f.discarded + coalesce(r.discarded, 0) AS discarded, f.fenced + coalesce(r.fenced, 0) AS fenced
  FROM webhook_forgotten_figures f
 CROSS JOIN (
       SELECT sum(r.received) AS received, sum(r.attempts) AS attempts, sum(r.ended) AS ended,
              sum(r.retries) AS retries, sum(r.delivered) AS delivered, sum(r.first_delivered) AS first_delivered,
              sum(r.failed) AS failed, sum(r.lease_expiries) AS lease_expiries, sum(r.dead) AS dead,
              sum(r.replayed) AS replayed, sum(r.discarded) AS discarded, sum(r.fenced) AS fenced
         FROM webhook_rollups r
        WHERE r.subscription_id = %(everything)s AND r.minutes = ANY ('{1,60}')) r

-- name: count_deliveries_by_state
-- Counts the deliveries created in a time window, by state.
-- Ids contain the creation time, so the window is an index range.
SELECT d.current_state, count(*)
  FROM webhook_deliveries d
 WHERE d.id >= fencepost_uuid7_floor(%(since)s) AND d.created_at >= %(since)s
   AND d.id < fencepost_uuid7_floor(%(until)s + interval '1 millisecond') AND d.created_at < %(until)s
   AND {scope} AND NOT {is_outside_statistics(d.event_type)}
 GROUP BY d.current_state

-- name: is_created_in_window
-- Selects deliveries by creation time using only their ids, which is exact because the bounds are whole minutes.
d.id >= fencepost_uuid7_floor(%(since)s) AND d.id < fencepost_uuid7_floor(%(until)s) AND {conditions}

-- name: count_deliveries_in_window
-- Count deliveries from indexes alone, because finished ones are scattered over the table.
-- Those indexes lack the event type,
-- so the few deliveries of Fencepost's own events are counted separately and subtracted.
SELECT (SELECT count(*) FROM webhook_deliveries d WHERE {scope})
     - (SELECT count(*) FROM webhook_deliveries d WHERE {is_outside_statistics(d.event_type)} AND {scope})

-- name: count_undelivered_by_state
-- Like count_deliveries_by_state, but skips the delivered majority by using the partial indexes.
-- Dead letters are counted as in count_deliveries_in_window.
SELECT 'DLQ', (SELECT count(*) FROM webhook_deliveries d WHERE d.dead_at >= %(since)s AND {scope})
            - (SELECT count(*) FILTER (WHERE d.dead_at >= %(since)s)
                 FROM webhook_deliveries d WHERE {is_outside_statistics(d.event_type)} AND {scope})
UNION ALL
SELECT d.current_state, count(*)
  FROM (SELECT d.current_state, d.event_type FROM webhook_deliveries d
         WHERE {is_waiting} AND {scope}
        UNION ALL
        SELECT d.current_state, d.event_type FROM webhook_deliveries d WHERE d.worker_id IS NOT NULL AND {scope}) d
 WHERE NOT {is_outside_statistics(d.event_type)}
 GROUP BY d.current_state
