-- Statements that write rollups need the lock from try_lock_rollups.
-- rollups.py explains why each trail row is counted exactly once.

-- name: read_time_since_rollup
SELECT fencepost_now() - p.ran_at FROM webhook_rollup_progress p

-- name: try_lock_rollups
-- The lock is taken in a statement of its own,
-- so that the following statements see what the previous lock holder committed.
SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_rollup', 0)) AS is_ours

-- name: read_rollup_progress
-- noted_in is the row's xmin, extended from its 32 bits to a full transaction id.
SELECT p.upto, p.pending, p.begun_at, p.ran_at, n.newest, p.outcomes_upto < p.upto AS are_outcomes_behind,
       n.newest - ((n.newest - p.xmin::text::bigint) & 4294967295) AS noted_in,
       CASE WHEN e.edge > p.folded_upto THEN e.edge END AS fold_before,
       CASE WHEN d.day <= p.folded_upto - interval '24 hours' THEN d.day END AS whole_day,
       p.halves_upto < p.as_of - interval '31 minutes' AS has_whole_half, {is_from_another_cluster} AS is_restored
  FROM webhook_rollup_progress p
 CROSS JOIN (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS newest) n
 CROSS JOIN LATERAL (SELECT date_bin('1 hour', fencepost_now() - %(kept)s, 'epoch') AS edge) e
  LEFT JOIN LATERAL (
       SELECT greatest(p.summed_upto, date_bin('24 hours', r.starts_at, 'epoch')) AS day FROM webhook_rollups r
        WHERE r.subscription_id = %(everything)s AND r.minutes = 60
        ORDER BY r.starts_at
        LIMIT 1) d ON true

-- name: read_batch_end_xid
SELECT coalesce({batch_end_xid}, {last_batch_end_xid}) FROM webhook_rollup_progress p

-- name: force_index_scans_and_hash_joins
-- Force index scans, hash joins and hash aggregates for roll_up_new_trail_rows, regardless of statistics;
-- lateral lookups still loop.
-- Raise work_mem, because 50,000 rows need about 15 MB and would spill to disk with the default of 4 MB.
SELECT set_config(name, 'off', true), set_config('work_mem', '32MB', true)
  FROM unnest('{enable_seqscan, enable_nestloop, enable_mergejoin, enable_sort, jit}'::text[]) AS name

-- name: restart_after_restore
-- After counting the trail rows restored from another cluster, continue with this cluster's transaction ids.
-- New ids will repeat those of restored rows,
-- so advance begun_at, the time before which no row is counted, to keep the restored rows from counting twice.
UPDATE webhook_rollup_progress p
   SET upto = %(noted_in)s, pending = '{}', outcomes_upto = %(noted_in)s, outcomes_pending = '{}',
       begun_at = greatest(p.begun_at, %(ran_at)s, (
           SELECT max(a.created_at) + interval '1 microsecond' FROM webhook_delivery_attempts a
            WHERE a.written_in >= %(upto)s OR a.written_in = ANY (%(pending)s::bigint[])))

-- name: retry_cause_cell
-- The SQL of figures.cells_of_retry_cause.
{retry_causes} * {width} + CASE WHEN e.state = 'FAILED' AND e.http_status_code BETWEEN 100 AND 999 THEN e.http_status_code
                                ELSE CASE {error_of_outcome} {reasons} END END

-- name: roll_up_new_trail_rows
WITH
-- Take this statement's snapshot, which tells which transactions are still running and must be counted by a later run.
s AS MATERIALIZED (SELECT fencepost_now() AS now, pg_current_snapshot() AS snapshot),
reach AS MATERIALIZED (
    SELECT s.now, least(%(stop)s, pg_snapshot_xmax(s.snapshot)::text::bigint) AS upto,
           ARRAY(SELECT x::text::bigint FROM pg_snapshot_xip(s.snapshot) AS x
                  WHERE x::text::bigint < %(stop)s) AS pending
      FROM s
),
-- The deliveries with new trail rows.
-- Most trails are "plain": the five rows of a success at the first attempt, or the first few of those.
-- A plain trail is counted from its five timestamps here, which saves the joins that other trails need.
touched AS MATERIALIZED (
    SELECT a.delivery_id, min(a.seq) AS first_seq, max(a.seq) AS last_seq, count(*) AS rows,
           bool_or(a.state IN ('DELIVERED', 'DLQ')) AS finished,
           count(*) FILTER (
               WHERE CASE a.seq WHEN 1 THEN a.detail -> 'backfill' IS NULL WHEN 2 THEN a.state = 'ENCRYPTED'
                                WHEN 3 THEN a.state = 'LEASED' WHEN 4 THEN a.state = 'ATTEMPTED'
                                WHEN 5 THEN a.state = 'DELIVERED' END) > max(a.seq) - min(a.seq) AS is_plain,
           min(a.created_at) FILTER (WHERE a.seq = 1) AS at1, min(a.created_at) FILTER (WHERE a.seq = 2) AS at2,
           min(a.created_at) FILTER (WHERE a.seq = 3) AS at3, min(a.created_at) FILTER (WHERE a.seq = 4) AS at4,
           min(a.created_at) FILTER (WHERE a.seq = 5) AS at5,
           min(CASE a.detail ->> 'waited_for' {waits} END) FILTER (WHERE a.seq = 3) AS wait
      FROM webhook_delivery_attempts a
     WHERE (a.written_in >= %(upto)s AND a.written_in < %(stop)s)
        OR a.written_in = ANY (%(pending)s::bigint[])
     GROUP BY a.delivery_id
),
new_fenced AS MATERIALIZED (
    SELECT f.delivery_id, f.noted_at
      FROM webhook_fenced_writes f
     WHERE ((f.written_in >= %(upto)s AND f.written_in < %(stop)s)
            OR f.written_in = ANY (%(pending)s::bigint[]))
       AND f.noted_at >= %(begun_at)s
),
-- Find each delivery's subscription by one index lookup, regardless of the planner's estimate.
-- Test events and alerts are not customer traffic and are left out.
concerned AS NOT MATERIALIZED (
    SELECT i.*, d.subscription_id
      FROM touched i
     CROSS JOIN LATERAL (
           SELECT d.subscription_id FROM webhook_deliveries d
            WHERE d.id = i.delivery_id AND NOT {is_outside_statistics(d.event_type)} OFFSET 0) d
),
-- Histogram counts for plain trails (successes at the first attempt):
-- the time from each new row's predecessor to that row, and the total time.
-- If the predecessor or the first row is not among the new rows, its time is read from the trail.
plain AS MATERIALIZED (
    SELECT c.subscription_id, date_bin('1 minute', g.finish, 'epoch') AS minute,
           {histogram_cell_number} AS cell, count(*)::integer AS count
      FROM concerned c
      LEFT JOIN LATERAL (
           SELECT * FROM (
                  SELECT min(a.created_at) FILTER (WHERE a.seq = c.first_seq - 1) AS last_at,
                         min(a.created_at) FILTER (WHERE a.seq = 1 AND a.detail ->> 'backfill' IS NULL) AS at1
                    FROM webhook_delivery_attempts a
                   WHERE a.delivery_id = c.delivery_id AND a.seq < c.first_seq) o
            WHERE c.first_seq > 1 OFFSET 0) o ON true
     CROSS JOIN LATERAL (
           SELECT {ingest}, coalesce(c.at1, o.last_at), c.at2
           UNION ALL SELECT c.wait, coalesce(c.at2, o.last_at), c.at3
           UNION ALL SELECT {preparing}, coalesce(c.at3, o.last_at), c.at4
           UNION ALL SELECT {in_flight}, coalesce(c.at4, o.last_at), c.at5
           UNION ALL SELECT {total}, coalesce(c.at1, o.at1), c.at5
           OFFSET 0) AS g(measure, begin, finish)
     WHERE c.is_plain AND g.finish >= %(begun_at)s AND g.begin IS NOT NULL
     GROUP BY 1, 2, 3
),
-- For trails that depart from a success at the first attempt, such as those with a failure:
-- their new rows, and the earlier rows needed to compute durations.
told AS MATERIALIZED (
    SELECT c.subscription_id, c.delivery_id, a.*
      FROM concerned c
     CROSS JOIN LATERAL (
           SELECT a.seq, a.created_at,
                  -- Rename these kinds of row, so that they are not counted as failures or replays.
                  CASE WHEN {is_local_error(a)} THEN 'our_failure' WHEN {is_brought_forward(a)} THEN 'brought_forward'
                       ELSE a.state END AS state,
                  (a.written_in >= %(upto)s AND a.written_in < %(stop)s)
                  OR a.written_in = ANY (%(pending)s::bigint[]) AS is_new,
                  -- Extract the one field of "detail" that the statistics need from each kind of trail row.
                  a.detail ->> CASE a.state WHEN 'LEASED' THEN 'waited_for' WHEN 'ATTEMPTED' THEN 'attempt'
                                            WHEN 'REPLAYED' THEN 'waited_for' WHEN 'DISCARDED' THEN 'waited_for'
                                            WHEN 'RECEIVED' THEN 'backfill' WHEN 'RETRIED' THEN 'due_at'
                                            WHEN 'FAILED' THEN 'class' WHEN 'DLQ' THEN 'reason' END AS note
             FROM webhook_delivery_attempts a
            WHERE a.delivery_id = c.delivery_id AND a.seq <= c.last_seq
              AND a.seq >= CASE WHEN c.finished THEN 1 ELSE c.first_seq - 1 END
           OFFSET 0) a
     WHERE NOT c.is_plain
),
-- Pair each new trail row with the row before it.
pair AS MATERIALIZED (
    SELECT n.subscription_id, date_bin('1 minute', n.created_at, 'epoch') AS minute, n.delivery_id, n.seq, n.state,
           n.created_at AS at, n.note, b.state AS last_state, b.created_at AS last_at, b.note AS last_note,
           CASE b.state WHEN 'RETRIED' THEN b.note::timestamptz END AS due
      FROM told n
      JOIN told b ON b.delivery_id = n.delivery_id AND b.seq = n.seq - 1
     WHERE n.is_new AND n.created_at >= %(begun_at)s
),
finish AS MATERIALIZED (
    SELECT p.* FROM pair p
     WHERE p.state IN ('DELIVERED', 'DLQ') AND p.last_state NOT IN ('DISCARDED', 'WITHDRAWN')
),
-- The durations to count: from each new trail row's predecessor to that row,
-- split by timeline.SEGMENT_KIND_RULES, and the total time of finished deliveries.
span AS (
    SELECT p.subscription_id, p.minute,
           CASE WHEN r.measure = {waiting} THEN CASE p.note {waits} END ELSE r.measure END AS measure,
           CASE r.part WHEN 'since_due' THEN greatest(p.last_at, p.due) ELSE p.last_at END AS begin,
           CASE r.part WHEN 'until_due' THEN least(p.due, p.at) ELSE p.at END AS finish
      FROM pair p
      JOIN (VALUES {rules}) AS r(state, part, measure) ON r.state = p.last_state
     WHERE CASE r.part WHEN 'until_due' THEN p.due > p.last_at
                       WHEN 'since_due' THEN p.due IS NULL OR p.due <= p.last_at OR p.due <= p.at
                       ELSE true END
    UNION ALL
    SELECT f.subscription_id, f.minute, {total}, t.created_at, f.at
      FROM finish f
      JOIN told t ON t.delivery_id = f.delivery_id AND t.seq = 1 AND t.note IS NULL   -- exclude backfilled deliveries
     WHERE NOT EXISTS (SELECT FROM told x
                        WHERE x.delivery_id = f.delivery_id AND x.state = 'REPLAYED' AND x.seq < f.seq)
),
-- The pairs by what happened. For an ended attempt, cause is the cell of what made it a retry, or 0 for a first attempt.
-- The attempt that a replay asked for is neither, and nor is one that failed on our side.
step AS MATERIALIZED (
    SELECT p.subscription_id, p.minute, p.state,
           CASE WHEN p.last_state = 'ATTEMPTED' AND p.state <> 'our_failure' AND (p.seq <= 5 OR {ends_no_replay(p)})
                THEN coalesce((SELECT {retry_cause_cell} FROM {earlier_outcome(p)} WHERE p.last_note <> '1'), 0)
           END AS cause,
           p.last_state = 'DISCARDED' AS by_operator,
           p.last_state = 'ATTEMPTED' AND p.state <> 'our_failure' AS ends_attempt, count(*)::integer AS count
      FROM pair p
     WHERE p.last_state <> 'WITHDRAWN'   -- a former state that is put back is no new success or death
     GROUP BY 1, 2, 3, 4, 5, 6
),
-- Counts are integers, because sums of bigints are slow numerics.
cell AS MATERIALIZED (
    SELECT * FROM plain
    UNION ALL
    SELECT s.subscription_id, s.minute, s.cause, s.count FROM step s WHERE s.cause > 0
    UNION ALL
    SELECT g.subscription_id, g.minute, {histogram_cell_number}, count(*)::integer FROM span g GROUP BY 1, 2, 3
    UNION ALL
    SELECT f.subscription_id, f.minute,
           CASE CASE WHEN f.last_state IN ('FAILED', 'our_failure') THEN f.last_note ELSE f.note END {reasons} END,
           count(*)::integer
      FROM finish f
     WHERE f.state = 'DLQ'
     GROUP BY 1, 2, 3
),
happened AS (
    SELECT s.subscription_id, s.minute, s.state, s.cause > 0 AS was_retry, s.by_operator, s.count FROM step s
    UNION ALL
    -- A replay counts once it was sent, because it can be withdrawn until then.
    SELECT s.subscription_id, s.minute, 'replay_sent', NULL, false, s.count FROM step s
     WHERE s.ends_attempt AND s.cause IS NULL
    UNION ALL
    SELECT p.subscription_id, p.minute,
           CASE p.cell / {width} WHEN {ingest} THEN 'ENCRYPTED'
                WHEN {preparing} THEN 'ATTEMPTED' WHEN {in_flight} THEN 'DELIVERED' END,
           CASE p.cell / {width} WHEN {in_flight} THEN false END, false, p.count
      FROM plain p
    UNION ALL
    SELECT d.subscription_id, date_bin('1 minute', f.noted_at, 'epoch'), 'fenced', NULL, false, 1
      FROM new_fenced f
     CROSS JOIN LATERAL (
           SELECT d.subscription_id FROM webhook_deliveries d
            WHERE d.id = f.delivery_id AND NOT {is_outside_statistics(d.event_type)} OFFSET 0) d
),
counted AS MATERIALIZED (
    SELECT coalesce(h.subscription_id, {all_subscriptions_id}) AS subscription_id, h.minute,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'ENCRYPTED'), 0) AS received,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'ATTEMPTED'), 0) AS attempts,
           coalesce(sum(h.count) FILTER (WHERE h.was_retry IS NOT NULL), 0) AS ended,
           coalesce(sum(h.count) FILTER (WHERE h.was_retry), 0) AS retries,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'DELIVERED'), 0) AS delivered,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'DELIVERED' AND NOT h.was_retry), 0) AS first_delivered,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'FAILED'), 0) AS failed,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'LEASE_EXPIRED'), 0) AS lease_expiries,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'DLQ' AND NOT h.by_operator), 0) AS dead,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'replay_sent'), 0) AS replayed,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'DISCARDED'), 0) AS discarded,
           coalesce(sum(h.count) FILTER (WHERE h.state = 'fenced'), 0) AS fenced
      FROM happened h
     GROUP BY GROUPING SETS ((h.subscription_id, h.minute), (h.minute))
),
new_cells AS (
    SELECT coalesce(c.subscription_id, {all_subscriptions_id}) AS subscription_id, c.minute,
           array_agg(c.cell) AS cells, array_agg(c.count) AS counts
      FROM cell c
     GROUP BY GROUPING SETS ((c.subscription_id, c.minute), (c.minute))
),
written AS (
    INSERT INTO webhook_rollups AS r
           (subscription_id, minutes, starts_at, received, attempts, ended, retries, delivered, first_delivered,
            failed, lease_expiries, dead, replayed, discarded, fenced, cells, counts)
    SELECT c.subscription_id, 1, c.minute, c.received, c.attempts, c.ended, c.retries, c.delivered, c.first_delivered,
           c.failed, c.lease_expiries, c.dead, c.replayed, c.discarded, c.fenced,
           coalesce(p.cells, '{{}}'), coalesce(p.counts, '{{}}')
      FROM counted c
      LEFT JOIN new_cells n ON n.subscription_id = c.subscription_id AND n.minute = c.minute
      LEFT JOIN LATERAL (
           SELECT r.cells, r.counts FROM webhook_rollups r
            -- A plain 1 would fit webhook_rollups_minutes, in which each lookup reads all subscriptions.
            WHERE r.subscription_id = c.subscription_id AND r.minutes = (SELECT 1) AND r.starts_at = c.minute
           OFFSET 0) old ON true
     -- Add the new counts to those that the rollup has, one rollup at a time, since small sorts are quick.
     -- The rollup lock rules out a concurrent writer.
     CROSS JOIN LATERAL (
           SELECT array_agg(m.cell ORDER BY m.cell) AS cells, array_agg(m.count ORDER BY m.cell) AS counts
             FROM (SELECT u.cell, sum(u.count)::integer AS count
                     FROM (SELECT unnest(old.cells || n.cells) AS cell, unnest(old.counts || n.counts) AS count) u
                    GROUP BY u.cell) m) p
    {add_on_conflict_clause}
),
progress AS (
    UPDATE webhook_rollup_progress p
       SET upto = r.upto, pending = r.pending, ran_at = r.now,
           as_of = CASE WHEN r.upto < %(stop)s THEN r.now ELSE p.as_of END
      FROM reach r
)
SELECT (SELECT coalesce(sum(rows), 0)::bigint FROM touched) AS rows, r.upto < %(stop)s AS is_caught_up FROM reach r

-- name: count_outcomes
-- Count the outcomes in the trail rows that the rollups have counted since the last call, up to a transaction id.
WITH
p AS MATERIALIZED (
    SELECT p.outcomes_upto, p.outcomes_pending, p.pending, p.begun_at, coalesce(%(stop)s::bigint, p.upto) AS stop
      FROM webhook_rollup_progress p
),
progress AS (
    UPDATE webhook_rollup_progress
       SET outcomes_upto = p.stop, outcomes_pending = ARRAY(SELECT x FROM unnest(p.pending) AS x WHERE x < p.stop)
      FROM p
     WHERE (p.outcomes_upto, p.outcomes_pending) <> (p.stop, p.pending)
)
SELECT webhook_count_outcomes(array_agg(a.delivery_id), array_agg(a.seq), array_agg(a.state))
  FROM p
 CROSS JOIN LATERAL (
       SELECT a.delivery_id, a.seq, a.state, a.created_at, a.written_in FROM webhook_delivery_attempts a
        WHERE (a.written_in >= p.outcomes_upto AND a.written_in < p.stop OR a.written_in = ANY (p.outcomes_pending))
          AND (a.seq = 1 OR a.state IN ('DELIVERED', 'DLQ'))
       OFFSET 0) a
 WHERE a.written_in <> ALL (p.pending) AND a.created_at >= p.begun_at
HAVING count(*) > 0

-- name: read_outcomes_batch_end_xid
SELECT least(r.upto, {batch_end_xid})
  FROM webhook_rollup_progress r CROSS JOIN LATERAL (SELECT r.outcomes_upto AS upto) p

-- name: histogram_cell_number
g.measure * {width}
+ least({last}, ceil(ln(greatest(1, date_part('epoch', g.finish - g.begin) / {smallest})) / {log_gamma}))::integer

-- name: add_on_conflict_clause
-- If the rollup exists, add to its counters but replace its histogram arrays (cells, counts):
-- the statement that includes this clause has already merged them with the old ones.
ON CONFLICT (subscription_id, minutes, starts_at) DO UPDATE
   SET received = r.received + EXCLUDED.received, attempts = r.attempts + EXCLUDED.attempts,
       ended = r.ended + EXCLUDED.ended, retries = r.retries + EXCLUDED.retries,
       delivered = r.delivered + EXCLUDED.delivered,
       first_delivered = r.first_delivered + EXCLUDED.first_delivered, failed = r.failed + EXCLUDED.failed,
       lease_expiries = r.lease_expiries + EXCLUDED.lease_expiries, dead = r.dead + EXCLUDED.dead,
       replayed = r.replayed + EXCLUDED.replayed, discarded = r.discarded + EXCLUDED.discarded,
       fenced = r.fenced + EXCLUDED.fenced, cells = EXCLUDED.cells, counts = EXCLUDED.counts

-- name: compact_minutes_to_hours
-- Compact a batch of old minute rollups into hourly ones.
-- Subscriptions are found through their old rollups, so idle ones cost nothing.
-- One subscription is finished before the next begins, so an hour is rarely written twice.
WITH
whose AS MATERIALIZED (
    SELECT DISTINCT r.subscription_id AS id
      FROM (SELECT r.subscription_id FROM webhook_rollups r
             WHERE r.minutes = 1 AND r.starts_at < %(before)s
             ORDER BY r.starts_at
             LIMIT %(batch)s) r
),
old AS MATERIALIZED (
    SELECT r.*
      FROM whose w
     CROSS JOIN LATERAL (
           SELECT r.ctid AS place FROM webhook_rollups r
            WHERE r.subscription_id = w.id AND r.minutes = 1 AND r.starts_at < %(before)s
            ORDER BY r.starts_at
            LIMIT %(batch)s) r
     LIMIT %(batch)s
),
gone AS (
    DELETE FROM webhook_rollups r WHERE r.ctid = ANY (ARRAY(SELECT o.place FROM old o))
    RETURNING r.*, date_bin('1 hour', r.starts_at, 'epoch') AS hour
),
counted AS MATERIALIZED (
    SELECT g.subscription_id, g.hour, sum(g.received) AS received, sum(g.attempts) AS attempts, sum(g.ended) AS ended,
           sum(g.retries) AS retries, sum(g.delivered) AS delivered, sum(g.first_delivered) AS first_delivered,
           sum(g.failed) AS failed, sum(g.lease_expiries) AS lease_expiries, sum(g.dead) AS dead,
           sum(g.replayed) AS replayed, sum(g.discarded) AS discarded, sum(g.fenced) AS fenced
      FROM gone g
     GROUP BY g.subscription_id, g.hour
),
merged AS (
    SELECT m.subscription_id, m.hour, m.cell, sum(m.count) AS count
      FROM (SELECT g.subscription_id, g.hour, u.cell, u.count
              FROM gone g
             CROSS JOIN LATERAL unnest(g.cells, g.counts) AS u(cell, count)
            UNION ALL
            SELECT k.subscription_id, k.hour, u.cell, u.count
              FROM counted k
             CROSS JOIN LATERAL (
                   SELECT r.cells, r.counts FROM webhook_rollups r
                    WHERE r.subscription_id = k.subscription_id AND r.minutes = 60 AND r.starts_at = k.hour
                   OFFSET 0) r
             CROSS JOIN LATERAL unnest(r.cells, r.counts) AS u(cell, count)) m
     GROUP BY m.subscription_id, m.hour, m.cell
),
packed AS (
    SELECT m.subscription_id, m.hour, array_agg(m.cell ORDER BY m.cell) AS cells,
           array_agg(m.count::integer ORDER BY m.cell) AS counts
      FROM merged m
     GROUP BY m.subscription_id, m.hour
),
written AS (
    INSERT INTO webhook_rollups AS r
           (subscription_id, minutes, starts_at, received, attempts, ended, retries, delivered, first_delivered,
            failed, lease_expiries, dead, replayed, discarded, fenced, cells, counts)
    SELECT c.subscription_id, 60, c.hour, c.received, c.attempts, c.ended, c.retries, c.delivered, c.first_delivered,
           c.failed, c.lease_expiries, c.dead, c.replayed, c.discarded, c.fenced,
           coalesce(p.cells, '{{}}'), coalesce(p.counts, '{{}}')
      FROM counted c
      LEFT JOIN packed p ON p.subscription_id = c.subscription_id AND p.hour = c.hour
    {add_on_conflict_clause}
),
-- If trail rows that were counted late have changed an hour of a day that was already summed,
-- have the sums of days and longer periods redone from that day on.
late AS (
    UPDATE webhook_rollup_progress p SET summed_upto = date_bin('24 hours', c.first, 'epoch')
      FROM (SELECT min(c.hour) AS first FROM counted c) c
     WHERE c.first < p.summed_upto
)
SELECT count(*) FROM old

-- name: delete_expired_rollups
-- Delete a batch of expired hourly rollups. The sum of a longer period is deleted once the whole period has expired;
-- until then, readers use the period's remaining hourly rollups.
WITH
whose AS (SELECT s.id FROM webhook_subscriptions s UNION ALL SELECT {all_subscriptions_id}),
hours AS (
    DELETE FROM webhook_rollups WHERE ctid = ANY (ARRAY(
        SELECT r.ctid FROM whose w
         CROSS JOIN LATERAL (
               SELECT r.ctid FROM webhook_rollups r
                WHERE r.subscription_id = w.id AND r.minutes = 60 AND r.starts_at < %(before)s OFFSET 0) r
         LIMIT %(batch)s))
    RETURNING true
),
sums AS (
    DELETE FROM webhook_rollup_sums WHERE ctid = ANY (ARRAY(
        SELECT r.ctid FROM whose w
         CROSS JOIN unnest({lengths}) AS l(minutes)
         CROSS JOIN LATERAL (
               SELECT r.ctid FROM webhook_rollup_sums r
                WHERE r.subscription_id = w.id AND r.minutes = l.minutes
                  AND r.starts_at <= %(before)s - l.minutes * interval '1 minute' OFFSET 0) r
         LIMIT %(batch)s))
    RETURNING true
)
SELECT %(batch)s IN ((SELECT count(*) FROM hours), (SELECT count(*) FROM sums)) AS has_more

-- name: write_period_sums
-- Sum shorter periods into longer ones, replacing earlier sums.
WITH
whose AS (SELECT unnest(%(subs)s::uuid[]) AS id),
part AS MATERIALIZED (
    SELECT r.*, date_bin(%(length)s * interval '1 minute', r.starts_at, %(since)s) AS period
      FROM whose o
     CROSS JOIN (SELECT %(part)s AS minutes, %(since)s AS since, %(until)s AS until) s
     CROSS JOIN LATERAL ({rollups_in_range_subquery}) r
),
counted AS MATERIALIZED (
    SELECT p.subscription_id, p.period, sum(p.received) AS received, sum(p.attempts) AS attempts, sum(p.ended) AS ended,
           sum(p.retries) AS retries, sum(p.delivered) AS delivered, sum(p.first_delivered) AS first_delivered,
           sum(p.failed) AS failed, sum(p.lease_expiries) AS lease_expiries, sum(p.dead) AS dead,
           sum(p.replayed) AS replayed, sum(p.discarded) AS discarded, sum(p.fenced) AS fenced
      FROM part p
     GROUP BY p.subscription_id, p.period
),
packed AS (
    SELECT m.subscription_id, m.period, array_agg(m.cell ORDER BY m.cell) AS cells,
           array_agg(m.count ORDER BY m.cell) AS counts
      FROM (SELECT p.subscription_id, p.period, u.cell, sum(u.count)::bigint AS count
              FROM part p
             CROSS JOIN LATERAL (SELECT unnest(p.cells) AS cell, unnest(p.counts) AS count) u
             GROUP BY p.subscription_id, p.period, u.cell) m
     GROUP BY m.subscription_id, m.period
)
INSERT INTO webhook_rollup_sums
       (subscription_id, minutes, starts_at, received, attempts, ended, retries, delivered, first_delivered,
        failed, lease_expiries, dead, replayed, discarded, fenced, cells, counts)
SELECT c.subscription_id, %(length)s, c.period, c.received, c.attempts, c.ended,
       c.retries, c.delivered, c.first_delivered,
       c.failed, c.lease_expiries, c.dead, c.replayed, c.discarded, c.fenced,
       coalesce(p.cells, '{{}}'), coalesce(p.counts, '{{}}')
  FROM counted c
  LEFT JOIN packed p ON p.subscription_id = c.subscription_id AND p.period = c.period
ON CONFLICT (subscription_id, minutes, starts_at) DO UPDATE
   SET received = EXCLUDED.received, attempts = EXCLUDED.attempts, ended = EXCLUDED.ended, retries = EXCLUDED.retries,
       delivered = EXCLUDED.delivered, first_delivered = EXCLUDED.first_delivered, failed = EXCLUDED.failed,
       lease_expiries = EXCLUDED.lease_expiries, dead = EXCLUDED.dead, replayed = EXCLUDED.replayed,
       discarded = EXCLUDED.discarded, fenced = EXCLUDED.fenced, cells = EXCLUDED.cells, counts = EXCLUDED.counts

-- name: list_subscriptions_to_sum
-- The next subscriptions whose day is to be summed. "summing" holds the day and the folded_upto for which summed_id
-- is valid. So the day starts over after a compaction, which may have changed its hours.
SELECT s.id FROM webhook_subscriptions s
 WHERE s.id > coalesce((SELECT p.summed_id FROM webhook_rollup_progress p
                         WHERE p.summing = ARRAY[%(day)s, p.folded_upto]), {all_subscriptions_id})
 ORDER BY s.id
 LIMIT %(batch)s

-- name: mark_day_partly_summed
UPDATE webhook_rollup_progress SET summing = ARRAY[%(day)s, folded_upto], summed_id = %(id)s

-- name: mark_day_summed
UPDATE webhook_rollup_progress SET summed_upto = %(upto)s, summing = NULL, summed_id = NULL

-- name: claim_half_hours_to_sum
-- Return the range of half hours to sum next, and delete the half-hour sums whose minutes were compacted into hours.
-- The range ends at least a minute before the rollups last caught up (as_of),
-- because most trail rows are counted within a minute.
WITH
due AS MATERIALIZED (
    SELECT greatest(p.halves_upto, p.folded_upto) AS since, p.folded_upto,
           date_bin('30 minutes', p.as_of - interval '1 minute', 'epoch') AS until
      FROM webhook_rollup_progress p
),
gone AS (
    DELETE FROM webhook_rollup_sums r
     WHERE r.subscription_id = {all_subscriptions_id} AND r.minutes = 30 AND r.starts_at < (SELECT folded_upto FROM due)
)
UPDATE webhook_rollup_progress SET halves_upto = due.until FROM due RETURNING due.since, due.until

-- name: mark_hours_expired
-- Nothing has expired in a young installation. Deliveries expire a day before their statistics, and that counts too.
UPDATE webhook_rollup_progress p SET expired_upto = %(before)s
 WHERE p.expired_upto < %(before)s
   AND (p.expired_upto > 'epoch' OR (
        SELECT true FROM webhook_rollups r
         WHERE r.subscription_id = {all_subscriptions_id} AND r.minutes IN (1, 60) AND r.starts_at < %(deliveries_before)s
         LIMIT 1))

-- name: delete_expired_outcomes
-- A row goes once its last slot has expired. Minutes stay an hour longer, for the readers that have just chosen them.
WITH
gone AS (
    DELETE FROM webhook_outcomes WHERE ctid = ANY (ARRAY(
        SELECT o.ctid
          FROM webhook_rollup_progress p
         CROSS JOIN LATERAL (VALUES (1, %(minutes_before)s - interval '1 hour'),
                                    (60, greatest(date_trunc('day', p.expired_upto, 'UTC'), %(days_before)s)),
                                    (1440, %(days_before)s),
                                    (43200, date_trunc('year', %(days_before)s, 'UTC'))) AS l(minutes, before)
         CROSS JOIN LATERAL (SELECT o.ctid FROM webhook_outcomes o
                              WHERE o.minutes = l.minutes AND o.starts_at < l.before OFFSET 0) o
         LIMIT %(batch)s))
    RETURNING true
)
SELECT count(*) = %(batch)s FROM gone

-- name: mark_minutes_compacted
UPDATE webhook_rollup_progress SET folded_upto = %(upto)s

-- name: record_published_event_types
-- Record when each event type was last published.
-- This reads the events themselves, because an event that no subscription gets has no trail.
-- Several scans follow each other, each further behind the present (lag), to find the events that committed late.
WITH
passes AS MATERIALIZED (
    SELECT p.lag, p.last_id, fencepost_uuid7(fencepost_now() - p.lag + interval '1 millisecond') AS stop
      FROM webhook_type_passes p
),
seen AS MATERIALIZED (
    -- PostgreSQL has no max(uuid).
    SELECT p.lag, e.event_type, max(e.created_at) AS at, (max(ARRAY[e.id]))[1] AS last_id
      FROM passes p
     CROSS JOIN LATERAL (
           SELECT e.id, e.event_type, e.created_at FROM webhook_events e
            WHERE e.id > p.last_id AND e.id < p.stop ORDER BY e.id LIMIT %(batch)s) e
     GROUP BY p.lag, e.event_type
),
advanced AS (
    UPDATE webhook_type_passes p SET last_id = s.last_id
      FROM (SELECT DISTINCT ON (lag) lag, last_id FROM seen ORDER BY lag, last_id DESC) s
     WHERE s.lag = p.lag
)
INSERT INTO webhook_published_types AS t (name, last_published_at)
SELECT s.event_type, max(s.at) FROM seen s WHERE NOT {is_reserved_type(s.event_type)} GROUP BY s.event_type
    ON CONFLICT (name) DO UPDATE SET last_published_at = excluded.last_published_at
 WHERE excluded.last_published_at > t.last_published_at
