-- Finds what a figure counted.
-- No index has durations, so a list of a figure's deliveries first scans the newest ones.
-- If that does not fill a page, the rollups say in which subscriptions and periods ("places") to look,
-- and how many deliveries to expect in each.

-- name: list_places
SELECT r.subscription_id, r.starts_at, r.minutes, c.count
  FROM {period_ranges_join}
 CROSS JOIN LATERAL ({rollups_in_range_subquery}) r
 CROSS JOIN LATERAL ({count}) c
 WHERE c.count > 0

-- name: split_by_subscription
-- The rows keep the order of the periods, so the limit on what is read cuts off the last periods.
SELECT r.subscription_id, r.since, r.minutes, c.count
  FROM (SELECT r.*, p.since
          FROM unnest(%(since)s::timestamptz[], %(minutes)s::bigint[]) AS p(since, minutes)
         CROSS JOIN LATERAL (
               SELECT * FROM webhook_rollups r WHERE p.minutes = 1 AND r.minutes = 1 AND r.starts_at = p.since
               UNION ALL
               SELECT * FROM webhook_rollups r
                WHERE p.minutes = 60 AND r.minutes = 60 AND date_bin('1 hour', r.starts_at, 'epoch') = p.since
               OFFSET 0) r
         WHERE r.subscription_id <> %(everything)s
         LIMIT %(rollups)s) r
 CROSS JOIN LATERAL ({count}) c
 WHERE c.count > 0

-- name: counters_subquery
SELECT ({counters})::bigint AS count

-- name: count_subquery
-- What a figure counted in rollup r: some of its counters, and some ranges of its sorted cells.
SELECT {counters} + coalesce(sum(n.count), 0)::bigint AS count
  FROM unnest(%(first_cells)s::integer[], %(last_cells)s::integer[]) AS k(first, last)
 CROSS JOIN unnest(r.counts[width_bucket(k.first - 1, r.cells) + 1:width_bucket(k.last, r.cells)]) AS n(count)

-- name: find_deliveries
-- Walks back through each subscription's deliveries until all that was counted is found.
-- "ends" has the end of its place for each count, latest first. A delivery is created before it is counted,
-- so the next one to find is older than the next of those ends, and the walk jumps there.
-- Trail rows that the statistics have not seen yet are not among them, and must not make it jump too far.
WITH RECURSIVE walk AS (
    SELECT p.sub, min(p.since) AS since, array_agg(p.until ORDER BY p.until DESC) AS ends,
           0 AS found, NULL::uuid AS id, false AS is_match
      FROM unnest(%(subs)s::uuid[], %(since)s::timestamptz[], %(until)s::timestamptz[]) AS p(sub, since, until)
     GROUP BY p.sub
    UNION ALL
    SELECT w.sub, w.since, w.ends, w.found + m.counted, d.id, m.is_match
      FROM walk w
     CROSS JOIN LATERAL (
           -- Comparing rows leaves the index of the subscription as the only usable one.
           SELECT d.id
             FROM (SELECT d.*, row_number() OVER (ORDER BY d.subscription_id DESC, d.id DESC ROWS CURRENT ROW) AS n
                     FROM webhook_deliveries d
                    WHERE d.subscription_id >= w.sub
                      AND (d.subscription_id, d.id) < (w.sub, least(w.id, fencepost_uuid7_floor(w.ends[w.found + 1])))) d
            WHERE d.n = %(rows_per_step)s OR d.updated_at >= w.since AND {may_match}
            LIMIT 1) d
     CROSS JOIN LATERAL (
           SELECT count(*) > 0 AS is_match, count(*) FILTER (WHERE a.created_at < %(as_of)s)::integer AS counted
             FROM {trail_row_pairs}
            WHERE a.created_at >= w.since AND a.created_at < w.ends[1] AND {statistic_condition}) m
     WHERE w.found < cardinality(w.ends)
)
SELECT array_agg(w.id) FILTER (WHERE w.is_match), count(*) < %(steps)s FROM (SELECT * FROM walk LIMIT %(steps)s) w

-- name: has_lived_long_enough
NOT {is_outside_statistics(d.event_type)}
AND d.updated_at - (SELECT a.created_at FROM webhook_delivery_attempts a WHERE a.delivery_id = d.id AND a.seq = 1)
    >= %(f_min_ms)s * interval '1 millisecond'

-- name: has_had_trouble
NOT {is_outside_statistics(d.event_type)} AND {is_not_first_attempt_success}
