-- Drafting and running bulk replays.

-- name: draft_replay
-- One statement counts the deliveries and stores its snapshot,
-- so the replay can exclude exactly the transitions that the count did not see.
-- The reasons why a delivery is ineligible must match replay_ctes in history/deliveries.sql.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
counted AS MATERIALIZED (
    SELECT d.subscription_id, o.obstacle, d.current_state = 'DELIVERED' AS was_delivered, count(*) AS n
      FROM webhook_deliveries d
      LEFT JOIN webhook_subscriptions s ON s.id = d.subscription_id AND s.removed_at IS NULL
      LEFT JOIN webhook_events e ON e.id = d.event_id AND e.erased_at IS NOT NULL
     CROSS JOIN LATERAL (
           SELECT CASE WHEN d.discarded_at IS NOT NULL AND NOT %(with_discarded)s THEN 'discarded'
                       WHEN d.worker_id IS NOT NULL THEN 'held'
                       WHEN d.current_state IN ('RECEIVED', 'ENCRYPTED') THEN 'waiting'
                       WHEN s.id IS NULL THEN 'removed'
                       WHEN e.id IS NOT NULL THEN 'erased'
                       WHEN d.current_state = 'RETRIED' AND d.next_attempt_at <= (SELECT now FROM t)
                            AND (SELECT a.state FROM webhook_delivery_attempts a
                                  WHERE a.delivery_id = d.id AND a.seq = d.seq - 1) = 'REPLAYED' THEN 'replayed'
                  END AS obstacle) o
     WHERE {conditions}
     GROUP BY d.subscription_id, o.obstacle, d.current_state = 'DELIVERED'
),
drafted AS (
    INSERT INTO webhook_replays
           (id, filter, is_newest_first, snapshot, reason, rate_per_second, matched, eligible, already_delivered,
            not_eligible, created_by, created_at, expires_at)
    SELECT fencepost_uuid7(t.now), %(filter)s, %(is_newest_first)s,
           coalesce(o.snapshot, pg_current_snapshot()),
           %(reason)s, %(rate)s, c.matched, c.eligible, c.already_delivered, c.not_eligible, %(actor)s,
           coalesce(o.created_at, t.now), t.now + %(life)s
      FROM t
      -- A draft that continues an earlier replay copies that replay's snapshot and created_at,
      -- so that it covers no additional delivery.
      LEFT JOIN webhook_replays o ON o.id = %(original)s
     CROSS JOIN (SELECT coalesce(sum(n), 0) AS matched,
                        coalesce(sum(n) FILTER (WHERE obstacle IS NULL), 0) AS eligible,
                        coalesce(sum(n) FILTER (WHERE obstacle IS NULL AND was_delivered), 0) AS already_delivered,
                        (SELECT coalesce(jsonb_object_agg(o.obstacle, o.n), '{{}}')
                           FROM (SELECT obstacle, sum(n) AS n FROM counted WHERE obstacle IS NOT NULL
                                  GROUP BY obstacle) o) AS not_eligible
                   FROM counted) c
    RETURNING *
),
parts AS (
    INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible)
    SELECT r.id, c.subscription_id, sum(c.n)
      FROM counted c CROSS JOIN drafted r
     WHERE c.obstacle IS NULL
     GROUP BY r.id, c.subscription_id
)
SELECT {columns} FROM drafted

-- name: list_replay_parts
SELECT p.subscription_id, s.name, p.eligible, p.requeued, p.next_batch_at IS NULL AS is_done,
       p.skipped, p.sending, p.delivered, p.failed, p.passed_on, p.paused_reason, p.waits_for, p.pace
  FROM webhook_replay_parts p
  LEFT JOIN webhook_subscriptions s ON s.id = p.subscription_id
 WHERE p.replay_id = %(id)s
 ORDER BY p.paused_reason IS NULL, p.waits_for IS NULL, is_done, p.eligible DESC, p.subscription_id
 LIMIT %(limit)s

-- name: summarize_replay_parts
SELECT count(*) AS count, coalesce(max(p.eligible), 0) AS largest,
       coalesce(max(p.eligible - p.requeued) FILTER (WHERE p.next_batch_at IS NOT NULL), 0) AS longest
  FROM webhook_replay_parts p
 WHERE p.replay_id = %(id)s

-- name: lock_due_replay
SELECT {columns}
  FROM webhook_replays r
 CROSS JOIN LATERAL (
       SELECT p.next_batch_at
         FROM webhook_replay_parts p
        WHERE p.replay_id = r.id AND p.next_batch_at <= fencepost_now()
        ORDER BY p.next_batch_at
        LIMIT 1) p
 WHERE r.state = 'RUNNING'
 ORDER BY p.next_batch_at
 LIMIT 1
   FOR NO KEY UPDATE OF r SKIP LOCKED

-- name: read_pending_replay_work
-- A replay's unstarted part is due at -infinity.
-- greatest() replaces that with now, because PostgreSQL before 17 cannot subtract infinite times.
SELECT (SELECT extract(epoch FROM min(p.due_at) - fencepost_now())
          FROM webhook_replays r
         CROSS JOIN LATERAL (
               SELECT greatest(p.next_batch_at, fencepost_now()) AS due_at
                 FROM webhook_replay_parts p
                WHERE p.replay_id = r.id AND p.next_batch_at IS NOT NULL
                ORDER BY p.next_batch_at
                LIMIT 1) p
         WHERE r.state = 'RUNNING')::double precision AS due_in,
       EXISTS (SELECT FROM webhook_replay_outcomes) AS has_outcomes

-- name: has_live_traffic
SELECT true FROM webhook_events e
 WHERE e.id >= (SELECT fencepost_uuid7_floor(fencepost_now() - interval '2 seconds'))
   AND e.id < (SELECT fencepost_uuid7_floor(fencepost_now() + interval '2 seconds'))
 ORDER BY e.id LIMIT 1

-- name: read_next_due_replay_part
SELECT p.subscription_id, p.last_at, p.last_id
  FROM webhook_replay_parts p
 WHERE p.replay_id = %(replay_id)s AND p.next_batch_at <= fencepost_now()
 ORDER BY p.next_batch_at
 LIMIT 1

-- name: restart_replay_scan
-- Restart the replay's scan when a delivery that it skipped as locked has been unlocked.
-- No delivery is handled twice, because those that changed state since the draft are never picked.
WITH freed AS (
    DELETE FROM webhook_refused_rows n
     WHERE n.is_locked AND %(replay_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id AND d.subscription_id = %(subscription_id)s
                      FOR NO KEY UPDATE SKIP LOCKED)
    RETURNING n.id
)
UPDATE webhook_replay_parts SET last_at = NULL, last_id = NULL
 WHERE replay_id = %(replay_id)s AND subscription_id = %(subscription_id)s AND EXISTS (SELECT FROM freed)

-- name: deliveries_to_replay_ctes
looked AS MATERIALIZED (
    SELECT d.id, d.dead_at, d.seq, row_number() OVER (ORDER BY {order}) AS place,
           ({conditions}) AND {guard} AND d.current_state IN ('RETRIED', 'DLQ', 'DELIVERED')
           AND d.id NOT IN (SELECT n.id FROM webhook_refused_rows n WHERE %(replay_id)s = ANY (n.bulk_ids))
           AND (d.discarded_at IS NULL OR %(with_discarded)s) AS is_meant
      FROM webhook_deliveries d
     WHERE d.subscription_id = %(subscription_id)s AND {scan_conditions} AND {keyset}
     ORDER BY {order}
     LIMIT %(looks)s
),
picked AS MATERIALIZED (
    SELECT l.id, l.seq, l.place FROM looked l WHERE l.is_meant ORDER BY l.place LIMIT %(limit)s
)

-- name: run_replay_batch
-- Requeues a batch of deliveries, and updates their trails and the replay's counters and cursor, in one statement.
-- It scans a bounded range of the index, and advances the cursor even if few rows match.
WITH
{picked_ctes},
{transition_ctes},
reached AS MATERIALIZED (
    SELECT CASE WHEN count(*) = %(limit)s THEN max(p.place) ELSE (SELECT max(l.place) FROM looked l) END AS place,
           count(*) < %(limit)s AND (SELECT count(*) FROM looked) < %(looks)s AS is_at_end
      FROM picked p
),
-- Find a delivery that was skipped because it was locked.
-- While there is one, this subscription's part of the replay is not done.
locked AS MATERIALIZED (
    SELECT FROM webhook_refused_rows n
     WHERE n.is_locked AND %(replay_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d
                    WHERE d.id = n.id AND d.subscription_id = %(subscription_id)s OFFSET 0)
     LIMIT 1
),
done AS MATERIALIZED (
    SELECT (SELECT count(*) FROM moved) AS requeued, l.dead_at AS last_at, l.id AS last_id,
           b.is_at_end, b.is_at_end AND NOT EXISTS (SELECT FROM locked) AS is_last
      FROM reached b LEFT JOIN looked l ON l.place = b.place
),

-- name: update_replay_progress
-- The shared ending of run_replay_batch and run_backfill_batch:
-- updates the counters and the cursor, and schedules the next batch.
part AS (
    UPDATE webhook_replay_parts p
       SET requeued = p.requeued + b.requeued,
           last_at = coalesce(b.last_at, p.last_at), last_id = coalesce(b.last_id, p.last_id),
           -- Schedule the next batch by the replay's rate.
           -- If this batch ran up to a second late, catch up.
           -- After a longer gap, such as a pause or an outage, count from now.
           -- Without a rate, the next batch is due now, so subscriptions take turns.
           next_batch_at = CASE WHEN b.is_last THEN NULL
                                WHEN b.is_at_end THEN t.now + interval '1 second'
                                WHEN r.rate_per_second IS NULL THEN t.now
                                ELSE CASE WHEN p.next_batch_at > t.now - interval '1 second' THEN p.next_batch_at
                                          ELSE t.now END
                                     + make_interval(secs => b.requeued / r.rate_per_second) END
      FROM done b
     CROSS JOIN t
     CROSS JOIN webhook_replays r
     WHERE p.replay_id = %(replay_id)s AND p.subscription_id = %(subscription_id)s AND r.id = p.replay_id
    -- Deliveries that changed state since the draft are never picked, so whatever remains at the end counts as skipped.
    RETURNING CASE WHEN b.is_last THEN p.eligible - p.requeued ELSE 0 END AS skipped
),
ended AS MATERIALIZED (
    SELECT b.is_last AND NOT EXISTS (
                SELECT FROM webhook_replay_parts p
                 WHERE p.replay_id = %(replay_id)s AND p.subscription_id <> %(subscription_id)s
                   AND p.next_batch_at IS NOT NULL) AS all_done
      FROM done b
)
UPDATE webhook_replays r
   SET requeued = r.requeued + b.requeued, skipped = r.skipped + p.skipped,
       state = CASE WHEN e.all_done THEN 'DONE' ELSE r.state END,
       finished_at = CASE WHEN e.all_done THEN t.now END
  FROM done b CROSS JOIN part p CROSS JOIN ended e CROSS JOIN t
 WHERE r.id = %(replay_id)s
   AND r.state = 'RUNNING'                        -- guard: neither paused nor cancelled
RETURNING {columns}

-- name: update_replay_counters
-- Adds the outcomes of replayed deliveries to their replays' counters.
-- Workers can run this concurrently, because only one of them can delete each outcome.
WITH
taken AS (
    DELETE FROM webhook_replay_outcomes
     WHERE id <= (SELECT max(o.id) FROM (SELECT id FROM webhook_replay_outcomes ORDER BY id LIMIT %(limit)s) o)
    RETURNING id, replay_id, delivery_id, delivered, failed, passed_on, is_failure
),
summed AS MATERIALIZED (
    SELECT o.replay_id, sum(o.delivered) AS delivered, sum(o.failed) AS failed, sum(o.passed_on) AS passed_on,
           coalesce((array_agg(o.is_failure ORDER BY o.id DESC) FILTER (WHERE o.is_failure IS NOT NULL))[:%(recent)s],
                    '{}') AS recent,
           coalesce((array_agg(o.delivery_id ORDER BY o.id) FILTER (WHERE o.is_failure))[:%(shown)s], '{}') AS failures
      FROM taken o
     GROUP BY o.replay_id
),
locked AS MATERIALIZED (
    SELECT r.id FROM webhook_replays r WHERE r.id IN (SELECT s.replay_id FROM summed s) ORDER BY r.id FOR NO KEY UPDATE
)
UPDATE webhook_replays r
   SET delivered = r.delivered + s.delivered, failed = r.failed + s.failed, passed_on = r.passed_on + s.passed_on,
       recent = (s.recent || r.recent)[:%(recent)s],
       first_failures = CASE WHEN cardinality(r.first_failures) >= %(shown)s THEN r.first_failures ELSE ARRAY(
           SELECT f.id FROM unnest(r.first_failures || s.failures) WITH ORDINALITY AS f(id, place)
            GROUP BY f.id ORDER BY min(f.place) LIMIT %(shown)s) END
  FROM locked l JOIN summed s ON s.replay_id = l.id
 WHERE r.id = l.id

-- name: pause_failing_replays
-- Pauses replays whose recent attempts mostly failed, so that they do not flood a receiver that is still broken.
WITH paused AS (
    UPDATE webhook_replays r
       SET state = 'PAUSED', paused_reason = f.failures || ' of its last ' || f.attempts || ' attempts failed'
      FROM (SELECT r.id, cardinality(r.recent) AS attempts,
                   (SELECT count(*) FROM unnest(r.recent) AS u(failed) WHERE u.failed) AS failures
              FROM webhook_replays r
             WHERE r.state = 'RUNNING' AND cardinality(r.recent) = %(recent)s
               FOR NO KEY UPDATE SKIP LOCKED) f
     WHERE r.id = f.id AND r.state = 'RUNNING'
       AND f.failures > %(maximum)s
    RETURNING r.id, r.paused_reason, r.requeued
)
INSERT INTO webhook_operator_actions (actor, action, target, params, affected, outcome)
SELECT 'worker ' || %(worker_id)s, 'replay.pause', p.id::text,
       jsonb_build_object('reason', p.paused_reason), NULL, 'done'
  FROM paused p
RETURNING target AS id, params ->> 'reason' AS reason
