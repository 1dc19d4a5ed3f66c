-- A worker's turn at a replay. It holds the lock on the replay's row, which covers its parts and its queue too.

-- name: lock_due_replay
SELECT {columns}
  FROM webhook_replays r
 WHERE r.id = ANY (ARRAY(SELECT id FROM webhook_replays WHERE next_batch_at <= (SELECT fencepost_now())
                         UNION
                         SELECT replay_id FROM webhook_replay_outcomes))
   AND r.id > %(after)s
 ORDER BY r.id
 LIMIT 1
   FOR NO KEY UPDATE OF r SKIP LOCKED

-- name: has_replay_work
SELECT EXISTS (SELECT FROM webhook_replays
                WHERE next_batch_at IS NOT NULL AND (waits_for IS NULL OR next_batch_at <= fencepost_now()))
    OR EXISTS (SELECT FROM webhook_replay_outcomes)

-- name: prefer_indexes
-- The queue's statistics are nearly always stale.
SELECT set_config('enable_seqscan', 'off', true), set_config('jit', 'off', true)

-- name: withdraw_stopped
SELECT webhook_withdraw_stopped(%(replay_id)s)

-- name: queue_of_part(part)
FROM webhook_replay_queue q WHERE q.replay_id = %(replay_id)s AND q.subscription_id = {part}.subscription_id

-- name: first_queued(part)
SELECT q.place, q.delivery_id {queue_of_part({part})} AND NOT q.is_handed_over
 ORDER BY q.place, q.delivery_id LIMIT 1

-- name: take_due_parts
-- Takes the replay's new outcomes, and removes from its queue the deliveries that have had their attempt or can have none.
-- Both see one snapshot, so the counts agree. The deliveries themselves decide, so a lost outcome cannot stall a part.
-- Returns the parts that have outcomes or are due, those that have waited longest first.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now, webhook_held_types() AS types_on_hold),
taken AS (
    DELETE FROM webhook_replay_outcomes o
     WHERE o.replay_id = %(replay_id)s
       AND o.id <= (SELECT max(n.id) FROM (SELECT id FROM webhook_replay_outcomes WHERE replay_id = %(replay_id)s
                                            ORDER BY id LIMIT %(outcomes)s) n)
    RETURNING o.*
),
due AS (
    SELECT p.subscription_id FROM webhook_replay_parts p
     WHERE p.replay_id = %(replay_id)s AND p.next_batch_at IS NOT NULL AND (%(is_running)s OR p.sending > 0)
       AND (p.next_batch_at <= (SELECT now FROM t)
            OR p.waits_for = 'endpoint' AND NOT {is_subscription_paused(p.subscription_id)})
     ORDER BY p.next_batch_at
     LIMIT %(parts)s
),
news AS MATERIALIZED (
    SELECT subscription_id, coalesce(sum(o.delivered), 0) AS delivered, coalesce(sum(o.failed), 0) AS failed,
           coalesce(sum(o.passed_on), 0) AS passed_on, coalesce(sum(o.withdrawn), 0) AS withdrawn,
           count(o.is_failure) AS attempts, count(*) FILTER (WHERE NOT o.is_failure) AS successes,
           array_agg(o.is_failure ORDER BY o.id DESC) FILTER (WHERE o.is_failure IS NOT NULL) AS recent,
           array_agg(o.delivery_id ORDER BY o.id) FILTER (WHERE o.is_failure) AS failures
      FROM taken o FULL JOIN due USING (subscription_id)
     GROUP BY subscription_id
),
looked AS MATERIALIZED (
    SELECT n.*, h.*
      FROM news n
     CROSS JOIN t
      LEFT JOIN LATERAL ({first_queued(n)}) front ON true
     CROSS JOIN LATERAL (
           SELECT array_agg(q.ctid) FILTER (WHERE d.is_leased IS NULL) AS ended_rows, count(d.is_leased) AS sending,
                  count(*) FILTER (WHERE NOT d.is_leased AND d.is_on_hold) AS on_hold,
                  count(*) FILTER (WHERE NOT d.is_leased AND NOT d.is_on_hold) AS not_on_hold,
                  count(*) FILTER (WHERE NOT d.is_leased
                                     AND ((q.place, q.delivery_id) > (front.place, front.delivery_id)) IS NOT TRUE)
                  AS before_front,
                  coalesce(max(d.leases) FILTER (WHERE NOT d.is_leased), 0) AS most_releases
             FROM (SELECT q.ctid, q.* {queue_of_part(n)} AND q.is_handed_over OFFSET 0) q
             LEFT JOIN LATERAL (
                  SELECT d.worker_id IS NOT NULL AS is_leased, d.fencing_token - q.fencing_token AS leases,
                         t.types_on_hold <> '{}' AND fencepost_is_held(d.event_type, t.types_on_hold) AS is_on_hold
                    FROM webhook_deliveries d
                   WHERE d.id = q.delivery_id
                     AND (d.replay_id = %(replay_id)s AND d.next_attempt_at IS NOT NULL
                          AND d.attempt_count - (d.current_state = 'ATTEMPTED')::int = q.attempt_count) IS TRUE
                  OFFSET 0) d ON true) h
),
ended AS (DELETE FROM webhook_replay_queue WHERE ctid = ANY (ARRAY(SELECT unnest(ended_rows) FROM looked)))
SELECT p.subscription_id, p.eligible, p.listed, p.requeued - l.withdrawn AS requeued, p.skipped, l.sending,
       p.delivered + l.delivered AS delivered, p.failed + l.failed AS failed, p.passed_on + l.passed_on AS passed_on,
       p.is_listed, o.is_in_order, (l.recent || p.recent)[:%(recent)s] AS recent, p.paused_reason,
       p.successes, p.pace, p.measured_seconds, p.measured_at, p.rate_used_until,
       t.now, l.delivered AS new_delivered, l.failed AS new_failed, l.passed_on AS new_passed_on,
       l.attempts AS new_attempts, l.successes AS new_successes,
       coalesce(l.failures[:%(failures)s], '{}') AS new_failures,
       -- In order, a delivery behind one that was withdrawn cannot start until that is handed over again.
       CASE WHEN o.is_in_order THEN l.before_front ELSE l.not_on_hold END AS waiting,
       l.on_hold, l.most_releases, t.types_on_hold <> '{}' AS has_hold,
       (SELECT CASE WHEN {is_on_hold} THEN 'hold'
                    WHEN d.next_attempt_at > t.now + interval '1 minute' THEN 'retry' END
          FROM webhook_deliveries d
         WHERE o.is_in_order AND d.subscription_id = p.subscription_id AND d.is_ordered AND d.next_attempt_at IS NOT NULL
         ORDER BY d.position, d.id LIMIT 1) AS head_waits_for,
       (s.removed_at IS NULL AND {is_sending_paused}) IS TRUE AS is_endpoint_paused,
       -- Workers claim nothing for up to a minute after a 429. A rest of a few seconds is only a slow pace.
       (SELECT i.rests_until > t.now + interval '10 seconds' AND i.last_failure_at > t.now - %(claims_rest)s
               AND (i.last_success_at > i.last_failure_at) IS NOT TRUE AND {follows_endpoint_health}
          FROM webhook_incidents i WHERE i.subscription_id = p.subscription_id AND i.closed_at IS NULL) IS TRUE
       AS is_endpoint_resting,
       s.id IS NULL OR s.removed_at IS NOT NULL AS is_removed,
       CASE WHEN s.ordered THEN 1 ELSE {max_in_flight_in_force} END AS max_in_flight, {rate_in_force} AS endpoint_rate
  FROM looked l
 CROSS JOIN t
 CROSS JOIN LATERAL (SELECT * FROM webhook_replay_parts p
                      WHERE p.replay_id = %(replay_id)s AND p.subscription_id = l.subscription_id OFFSET 0) p
  LEFT JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = l.subscription_id OFFSET 0) s ON true
  -- The places in the queue depend on it, so it is fixed once the first delivery is listed.
 CROSS JOIN LATERAL (SELECT CASE p.listed WHEN 0 THEN s.ordered IS TRUE ELSE p.is_in_order END AS is_in_order) o
 ORDER BY p.next_batch_at

-- name: deliveries_to_hand_over_ctes
-- "reached" has the first rows of each part's queue. It passes over the deliveries that another session has locked,
-- and the types that are on hold, unless the order must be kept.
reached AS MATERIALIZED (
    SELECT q.*
      FROM unnest(%(subs)s::uuid[], %(rooms)s::bigint[], %(are_in_order)s::boolean[])
           AS a(subscription_id, room, is_in_order)
     CROSS JOIN LATERAL (
           SELECT q.ctid AS queue_row, q.subscription_id, q.delivery_id, d.*
             FROM (SELECT q.ctid, q.* {queue_of_part(a)} AND NOT q.is_handed_over
                      AND (a.is_in_order OR NOT {is_type_on_hold(q.event_type)})
                    ORDER BY q.place, q.delivery_id OFFSET 0) q
             LEFT JOIN LATERAL (
                  SELECT d.seq, d.attempt_count, d.fencing_token, d.current_state, d.lane, d.first_attempt_at,
                         d.dead_at, d.dead_reason, d.discarded_at, d.updated_at,
                         CASE WHEN {is_deferred} THEN d.deferred_from ELSE d.next_attempt_at END AS due_at,
                         -- An earlier replay counts an unfinished delivery as passed on, for good.
                         CASE WHEN d.next_attempt_at IS NULL THEN d.replay_id END AS replay_id,
                         d.moved_in = q.moved_in AS is_unchanged
                    FROM webhook_deliveries d WHERE d.id = q.delivery_id
                     FOR NO KEY UPDATE OF d SKIP LOCKED) d ON true
            WHERE d.seq IS NOT NULL OR (SELECT true FROM webhook_deliveries d WHERE d.id = q.delivery_id) IS NULL
            LIMIT a.room) q
),
picked AS MATERIALIZED (
    SELECT r.delivery_id AS id, r.seq, row_number() OVER () AS place FROM reached r
     WHERE r.is_unchanged
       AND r.delivery_id NOT IN (SELECT n.id FROM webhook_refused_rows n
                                  WHERE %(replay_id)s = ANY (n.bulk_ids) AND NOT n.is_locked)
)

-- name: hand_over
-- Requeues deliveries of many parts, notes what they were, and drops from the queue those that cannot be sent any more.
WITH
{picked_ctes},
{transition_ctes},
sorted AS MATERIALIZED (
    SELECT r.*, (r.delivery_id IN (SELECT id FROM moved)) IS TRUE AS is_moved FROM reached r LIMIT (SELECT NULL::int)
),
noted AS (
    UPDATE webhook_replay_queue q
       SET is_handed_over = true, attempt_count = r.attempt_count, fencing_token = r.fencing_token,
           former_state = r.current_state, former_lane = r.lane, former_due_at = r.due_at,
           former_first_attempt_at = r.first_attempt_at, former_dead_at = r.dead_at, former_dead_reason = r.dead_reason,
           former_discarded_at = r.discarded_at, former_replay_id = r.replay_id, former_updated_at = r.updated_at
      FROM sorted r
     WHERE q.ctid = r.queue_row AND r.is_moved
),
dropped AS (DELETE FROM webhook_replay_queue WHERE ctid = ANY (ARRAY(SELECT queue_row FROM sorted WHERE NOT is_moved)))
SELECT r.subscription_id, count(*) FILTER (WHERE r.is_moved), count(*) FILTER (WHERE NOT r.is_moved)
  FROM sorted r
 GROUP BY r.subscription_id

-- name: drop_changed
-- Looks further ahead in these parts' queues than their endpoints have room for, and drops what has changed.
WITH dropped AS (
    DELETE FROM webhook_replay_queue
     WHERE ctid = ANY (ARRAY(
           SELECT q.ctid
             FROM unnest(%(subs)s::uuid[]) AS a(subscription_id)
            CROSS JOIN LATERAL (SELECT q.ctid, q.* {queue_of_part(a)} AND NOT q.is_handed_over
                                 ORDER BY q.place, q.delivery_id LIMIT %(looks)s) q
            WHERE (SELECT d.moved_in FROM webhook_deliveries d WHERE d.id = q.delivery_id) IS DISTINCT FROM q.moved_in))
    RETURNING subscription_id
)
SELECT subscription_id, count(*) FROM dropped GROUP BY subscription_id

-- name: save_parts
-- A part is finished when it is listed and has no row left in the queue.
-- Its front is the first place in the order that it may still hand over; the claim keeps later deliveries back.
-- A backfill makes its deliveries in order. A replay knows its first one only when it has listed them all.
UPDATE webhook_replay_parts p
   SET listed = n.listed, requeued = n.requeued, sending = n.sending,
       skipped = CASE WHEN f.is_finished THEN p.eligible - n.requeued ELSE n.skipped END,
       delivered = n.delivered, failed = n.failed, passed_on = n.passed_on,
       is_listed = n.is_listed, is_in_order = n.is_in_order, recent = n.recent,
       successes = n.successes, pace = n.pace, measured_seconds = n.measured_seconds,
       measured_at = CASE WHEN n.waits_for IS NULL AND %(is_running)s THEN n.measured_at END,
       rate_used_until = n.rate_used_until,
       paused_reason = CASE WHEN NOT f.is_finished THEN n.paused_reason END,
       waits_for = CASE WHEN NOT f.is_finished THEN n.waits_for END,
       next_batch_at = CASE WHEN NOT f.is_finished THEN coalesce(n.next_batch_at, 'infinity') END,
       front_position = CASE WHEN NOT n.is_in_order THEN NULL
                             WHEN n.is_listed THEN queued.place
                             WHEN %(is_backfill)s THEN coalesce(queued.place, handed.place, 0)
                             ELSE 0 END,
       front_id = coalesce(CASE WHEN n.is_listed OR %(is_backfill)s THEN coalesce(queued.delivery_id, handed.delivery_id) END,
                           '00000000-0000-0000-0000-000000000000')
  FROM (SELECT * FROM jsonb_populate_recordset(NULL::webhook_replay_parts, %(parts)s::jsonb) LIMIT (SELECT NULL::int)) n
 CROSS JOIN LATERAL (SELECT p.ctid AS part_row, p.next_batch_at IS NULL AS was_finished FROM webhook_replay_parts p
                      WHERE p.replay_id = %(replay_id)s AND p.subscription_id = n.subscription_id OFFSET 0) stored
  LEFT JOIN LATERAL ({first_queued(n)}) queued ON true
  LEFT JOIN LATERAL (SELECT q.place, q.delivery_id {queue_of_part(n)} AND q.is_handed_over AND n.is_in_order
                      ORDER BY q.place DESC, q.delivery_id DESC LIMIT 1) handed ON true
 CROSS JOIN LATERAL (
       SELECT stored.was_finished
              OR n.is_listed AND n.sending = 0 AND queued.place IS NULL AND NOT %(is_ended)s AS is_finished) f
 WHERE p.ctid = stored.part_row

-- name: drop_queued
-- Forgets what a cancelled or failed replay has listed.
DELETE FROM webhook_replay_queue
 WHERE ctid = ANY (ARRAY(SELECT q.ctid FROM webhook_replay_queue q
                          WHERE q.replay_id = %(replay_id)s AND NOT q.is_handed_over LIMIT %(limit)s))

-- name: save_replay
-- Outcomes are added, and not summed, because the parts of a replay by an earlier release have only approximate ones.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
parts AS MATERIALIZED (
    SELECT sum(p.requeued) AS all_requeued, sum(p.skipped) AS all_skipped, sum(p.sending) AS all_sending,
           sum(p.requeued - p.delivered - p.passed_on) AS not_arrived,
           count(p.next_batch_at) AS unfinished, count(p.paused_reason) AS paused, min(p.paused_reason) AS a_reason,
           count(p.waits_for) AS waiting, min(p.waits_for) AS a_wait, min(p.next_batch_at) AS due_at,
           -- A window that still grows says little about the pace. So a part's time is unknown (infinite)
           -- until twice as many of its deliveries have ended as are under way.
           nullif(max(CASE WHEN p.pace > 1e-6 AND p.requeued - p.sending >= 2 * p.sending
                           THEN (p.eligible - p.requeued - p.skipped + p.sending) / p.pace ELSE 'infinity' END)
                      FILTER (WHERE p.next_batch_at IS NOT NULL AND p.paused_reason IS NULL AND p.waits_for IS NULL),
                  'infinity') AS longest
      FROM webhook_replay_parts p WHERE p.replay_id = %(replay_id)s
),
decided AS MATERIALIZED (
    SELECT p.*, t.now,
           CASE WHEN r.state = 'PAUSED' AND r.paused_reason IS NULL AND p.not_arrived > 0
                THEN r.state   -- a resume has retries to send
                WHEN r.state IN ('RUNNING', 'PAUSED') AND p.unfinished = 0 THEN 'DONE'
                WHEN r.state = 'RUNNING' AND p.paused = p.unfinished THEN 'PAUSED'
                ELSE r.state END AS new_state
      FROM parts p CROSS JOIN t JOIN webhook_replays r ON r.id = %(replay_id)s
)
UPDATE webhook_replays r
   SET state = c.new_state, finished_at = coalesce(r.finished_at, CASE c.new_state WHEN 'DONE' THEN c.now END),
       requeued = coalesce(c.all_requeued, r.requeued), skipped = coalesce(c.all_skipped, r.skipped),
       sending = coalesce(c.all_sending, 0),
       delivered = r.delivered + %(delivered)s, failed = r.failed + %(failed)s, passed_on = r.passed_on + %(passed_on)s,
       first_failures = %(first_failures)s::uuid[], paused_parts = c.paused,
       paused_reason = CASE WHEN c.new_state = 'DONE' THEN NULL
                            WHEN c.new_state = r.state THEN r.paused_reason
                            WHEN c.paused = 1 THEN c.a_reason
                            ELSE 'its attempts failed for ' || c.paused || ' endpoints' END,
       waits_for = CASE WHEN c.new_state = 'RUNNING' AND c.paused + c.waiting = c.unfinished THEN c.a_wait END,
       seconds_left = CASE c.new_state WHEN 'RUNNING' THEN c.longest END,
       next_batch_at = CASE WHEN c.new_state = 'RUNNING' THEN greatest(c.now, least(c.due_at, c.now + %(interval)s))
                            WHEN c.all_sending > 0 OR %(has_queued)s THEN c.now + %(interval)s END
  FROM decided c
 WHERE r.id = %(replay_id)s
RETURNING {columns}
