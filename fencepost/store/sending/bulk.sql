-- Bulk replays and discards.
-- A draft fixes which deliveries the action covers and counts them, then workers run it in batches.
-- A batch locks the action's row: other workers skip it, and a pause or cancel waits for the batch to end.

-- name: masked_failure_column
CASE WHEN fencepost_tenant() IS NULL OR {0} IS NULL THEN {0} ELSE 'there was a problem on our side' END AS failure

-- name: column_masked_unless_own
-- An operator can start a tenant's draft.
-- The tenant sees started_by and reason only if the start is in the tenant's own audit log.
CASE WHEN fencepost_tenant() IS NULL OR {started_at} IS NULL
       OR (SELECT true FROM (SELECT target, action, outcome FROM webhook_operator_actions) o
            WHERE o.target = {id}::text AND o.action IN ('replay.start', 'discard.start') AND o.outcome = 'done'
            LIMIT 1)
     THEN {column} ELSE {other} END AS {name}

-- name: read_oldest_worker_revision
SELECT oldest FROM webhook_worker_revisions()

-- name: get_bulk_action
SELECT {columns} FROM {table} WHERE id = %(id)s

-- name: get_actions
SELECT {columns} FROM {table} WHERE id = ANY (%(ids)s)

-- name: list_non_draft_actions
SELECT {columns}
  FROM {table}
 WHERE started_at IS NOT NULL AND {keyset}   -- started_at excludes drafts, even cancelled ones
 ORDER BY {order}
 LIMIT %(limit)s

-- name: lock_action
-- Locks a bulk action's row, so that operators' changes and the workers' batches run one at a time.
SELECT {columns} FROM {table} WHERE id = %(id)s FOR NO KEY UPDATE

-- name: start_action
UPDATE {table}
   SET {values}, started_by = %(actor)s, started_at = fencepost_now()
 WHERE id = %(id)s
   AND state = 'DRAFT'                                 -- guard: started once
RETURNING {columns}

-- name: pause_resume_or_cancel
UPDATE {table}
   SET {values}, finished_at = CASE WHEN %(state)s = 'CANCELLED' THEN fencepost_now() END
 WHERE id = %(id)s
   AND state = ANY (%(from_states)s)              -- guard: not finished meanwhile
RETURNING {columns}

-- name: mark_action_failed
UPDATE {table}
   SET state = 'FAILED', failure = %(failure)s, finished_at = fencepost_now()
 WHERE id = %(id)s AND state = 'RUNNING'

-- name: is_unchanged_since_draft
-- The delivery's last transition must be visible in the draft's snapshot,
-- so an action never exceeds the count in its draft.
-- Restoring a dump into a cluster with a lower transaction counter adds two cases:
-- - A restored row's moved_in (the transaction of its last transition) is higher than its xmin,
--   the restoring transaction.
--   A draft made after the restore includes the row.
-- - A new transition may have a transaction id that an older draft's snapshot includes, so it is excluded by time.
--   The extra minute allows for clocks that were set back.
(CASE WHEN pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM {table} r WHERE r.id = {id}))
      THEN d.updated_at < (SELECT r.created_at + interval '1 minute' FROM {table} r WHERE r.id = {id})
      ELSE d.updated_at < (SELECT r.created_at FROM {table} r WHERE r.id = {id})
       -- Whether moved_in is higher than xmin.
       -- Compare their ages, because xmin has only the lower 32 bits of a transaction id.
       AND (SELECT n.id - d.moved_in::text::bigint < ((n.id - d.xmin::text::bigint) & 4294967295)
              FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS id) n) END)

-- name: try_lock_deliveries
SELECT d.id FROM webhook_deliveries d WHERE d.id = ANY (%(ids)s::uuid[]) FOR NO KEY UPDATE SKIP LOCKED

-- name: read_picked_delivery_ids
WITH {picked_ctes} SELECT id FROM picked

-- name: try_transitions
WITH
picked AS MATERIALIZED (SELECT d.id, d.seq, 0 AS place FROM webhook_deliveries d WHERE d.id = ANY (%(ids)s::uuid[])),
{transition_ctes}
SELECT id FROM moved

-- name: count_refused_rows_of_action
SELECT count(*) FROM webhook_refused_rows WHERE %(id)s = ANY (bulk_ids)

-- name: skip_rows_in_action
UPDATE webhook_refused_rows
   SET bulk_ids = bulk_ids || %(id)s::uuid, is_locked = id = ANY (%(locked)s::uuid[])
 WHERE step = %(step)s AND id = ANY (%(ids)s::uuid[])

-- name: draft_discard
-- One statement counts the deliveries and stores its snapshot,
-- so the discard can exclude exactly the transitions that the count did not see.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
counted AS MATERIALIZED (
    SELECT count(*) AS matched,
           count(*) FILTER (WHERE d.current_state IN ('ENCRYPTED', 'RETRIED', 'DLQ')
                              AND d.discarded_at IS NULL) AS eligible
      FROM webhook_deliveries d
     WHERE {conditions}
)
INSERT INTO webhook_discards
       (id, filter, snapshot, reason, matched, eligible, created_by, created_at, expires_at)
SELECT coalesce(%(portion_of)s, fencepost_uuid7(t.now)), %(filter)s, pg_current_snapshot(), %(reason)s, c.matched,
       c.eligible, %(actor)s, t.now, t.now + %(life)s
  FROM counted c CROSS JOIN t
RETURNING {columns}

-- name: list_running_actions
SELECT {columns} FROM {table} WHERE state = 'RUNNING' OR {is_paused_automatically} ORDER BY id LIMIT %(maximum)s

-- name: is_paused_automatically
state = 'PAUSED' AND paused_reason IS NOT NULL

-- name: is_any_discard_running
SELECT EXISTS (SELECT FROM webhook_discards WHERE state = 'RUNNING')

-- name: lock_running_discard
SELECT {columns}
  FROM webhook_discards r
 WHERE state = 'RUNNING'
 -- Discards that wait for a locked delivery come last, in random order, so that they cannot block other discards.
 ORDER BY CASE WHEN EXISTS (SELECT FROM webhook_refused_rows n WHERE n.is_locked AND r.id = ANY (n.bulk_ids))
               THEN random() END NULLS FIRST,
          id <= %(after)s, id                          -- the others take turns
 LIMIT 1
   FOR NO KEY UPDATE SKIP LOCKED

-- name: restart_discard_scan
-- Restart the discard's scan when a delivery that it skipped as locked has been unlocked.
-- No delivery is handled twice, because those that changed state since the draft are never picked.
WITH freed AS (
    DELETE FROM webhook_refused_rows n
     WHERE n.is_locked AND %(discard_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id
                      FOR NO KEY UPDATE SKIP LOCKED)
    RETURNING n.id
)
UPDATE webhook_discards SET last_id = NULL WHERE id = %(discard_id)s AND EXISTS (SELECT FROM freed)

-- name: find_discard_scan_end
-- The last delivery that a batch may read. Returns no row if the batch can reach the table's end.
SELECT d.id FROM webhook_deliveries d
 WHERE d.id > coalesce((SELECT r.last_id FROM webhook_discards r WHERE r.id = %(discard_id)s),
                       '00000000-0000-0000-0000-000000000000')
 ORDER BY d.id OFFSET %(looks)s - 1 LIMIT 1

-- name: up_to_scan_end_condition
{conditions} AND d.id <= %(edge)s

-- name: deliveries_to_discard_cte
picked AS MATERIALIZED (
    SELECT d.id
      FROM webhook_deliveries d
     WHERE {conditions}
       AND {guard}
       AND d.current_state IN ('ENCRYPTED', 'RETRIED', 'DLQ') AND d.discarded_at IS NULL
       AND d.id NOT IN (SELECT n.id FROM webhook_refused_rows n WHERE %(discard_id)s = ANY (n.bulk_ids))
       AND d.id > coalesce((SELECT r.last_id FROM webhook_discards r WHERE r.id = %(discard_id)s),
                           '00000000-0000-0000-0000-000000000000')
     ORDER BY d.id
     LIMIT %(limit)s
)

-- name: run_discard_batch
-- Discards a batch of deliveries, and updates their trails and the discard's counters and cursor, in one statement.
WITH
{picked_ctes},
{transition_ctes},
-- Find a delivery that was skipped because it was locked. While there is one, the discard is not done.
locked AS MATERIALIZED (
    SELECT FROM webhook_refused_rows n
     WHERE n.is_locked AND %(discard_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id OFFSET 0)
     LIMIT 1
),
done AS MATERIALIZED (
    SELECT (SELECT count(*) FROM moved) AS discarded,
           (SELECT count(*) FROM picked) < %(limit)s AND NOT EXISTS (SELECT FROM locked)
           AND %(edge)s::uuid IS NULL AS is_last,
           coalesce(CASE WHEN (SELECT count(*) FROM picked) < %(limit)s THEN %(edge)s::uuid END,
                    (SELECT id FROM picked ORDER BY id DESC LIMIT 1)) AS last_id
)
UPDATE webhook_discards r
   SET discarded = r.discarded + b.discarded,
       last_id = coalesce(b.last_id, r.last_id),
       state = CASE WHEN b.is_last THEN 'DONE' ELSE r.state END,
       finished_at = CASE WHEN b.is_last THEN t.now END,
       -- Deliveries that changed state since the draft are never picked,
       -- so whatever remains at the end counts as skipped.
       skipped = CASE WHEN b.is_last THEN r.eligible - r.discarded - b.discarded ELSE r.skipped END
  FROM done b CROSS JOIN t
 WHERE r.id = %(discard_id)s
   AND r.state = 'RUNNING'                        -- guard: not cancelled
RETURNING {columns}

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
    SELECT coalesce(%(portion_of)s, fencepost_uuid7(t.now)), %(filter)s, %(is_newest_first)s,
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

-- name: is_unchanged_since_original_draft
-- For a draft that continues an earlier replay:
-- counts only deliveries that are unchanged since that replay was drafted.
-- This is is_unchanged_since_draft without the test on xmin, which tenants' views do not have.
{conditions}
AND d.updated_at < (SELECT r.created_at FROM webhook_replays r WHERE r.id = %(original)s)
    + CASE WHEN pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM webhook_replays r WHERE r.id = %(original)s))
           THEN interval '1 minute' ELSE interval '0' END

-- name: list_replay_parts
SELECT p.subscription_id, s.name, p.eligible, p.requeued, p.next_batch_at IS NULL AS is_done
  FROM webhook_replay_parts p
  LEFT JOIN webhook_subscriptions s ON s.id = p.subscription_id
 WHERE p.replay_id = %(id)s
 -- The part's size in the whole fleet, so all nodes sort alike.
 ORDER BY round(p.eligible / p.fraction) DESC, p.subscription_id
 LIMIT %(limit)s

-- name: summarize_replay_parts
SELECT coalesce(sum(p.fraction), 0) AS count, coalesce(max(p.eligible / p.fraction), 0)::bigint AS largest,
       coalesce(max((p.eligible - p.requeued) / p.fraction)
                FILTER (WHERE p.next_batch_at IS NOT NULL), 0)::bigint AS longest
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
SELECT p.subscription_id, p.last_at, p.last_id, p.fraction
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
                                     + make_interval(secs => b.requeued / r.rate_per_second / p.fraction) END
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

-- name: failed_since_condition
-- A delivery that is RETRIED or in the DLQ was last written when it failed,
-- so that write gives the time of its failure.
{conditions} AND d.last_error IS NOT NULL AND d.updated_at >= %(failed_since)s

-- name: published_before_condition
-- A delivery is created after its event, hours later if no worker ran, so the event's time must be checked too.
-- The bound on event_id (see backfill_range_condition) avoids that lookup for events that are clearly too new.
{conditions} AND (d.created_at < %(published_before)s
                  OR d.event_id < (SELECT fencepost_uuid7_floor(%(published_before)s + interval '1 hour'))
                     AND (SELECT e.created_at FROM webhook_events e WHERE e.id = d.event_id) < %(published_before)s
                  OR d.event_id IN (SELECT id FROM webhook_misdated_events(NULL, %(published_before)s)))

-- name: backfill_range_condition
-- The time in an event's id comes from the producer's clock, so allow an hour of difference from the database's.
e.id >= fencepost_uuid7_floor(greatest(%(since)s - interval '1 hour', 'epoch'))
AND e.id < fencepost_uuid7_floor(%(until)s + interval '1 hour')
AND (coalesce(%(tenant)s::text, '*') = '*' OR e.tenant = %(tenant)s)

-- name: misdated_events_query
-- The period's events outside backfill_range_condition.
SELECT m.id, m.created_at FROM webhook_misdated_events(%(since)s, %(until)s) m
 WHERE (coalesce(%(tenant)s::text, '*') = '*' OR m.tenant = %(tenant)s)

-- name: is_event_misdated
e.id = ANY (ARRAY(SELECT m.id FROM ({misdated_events_query}) m))

-- name: wanted_events_query
-- The events that a backfill may send.
-- Their types must match the subscription's event type patterns,
-- both as they were when the backfill was drafted and as they are now.
SELECT e.id
  FROM webhook_backfill_events e
 WHERE {range_condition} AND (%(tenant)s::text IS NOT NULL OR e.tenant IS NULL)
   AND e.created_at BETWEEN %(since)s AND %(until)s
   AND e.event_type LIKE ANY (%(drafted_patterns)s::text[]) AND e.event_type LIKE ANY (%(patterns)s::text[])
   AND e.event_type <> ALL ((SELECT webhook_closed_types(%(tenant)s))::text[])

-- name: passed_by_events_query
-- The events that an incident's backfill may send: exactly those that the endpoint's account offers to backfill.
SELECT e.id
  FROM webhook_published_events e
 WHERE {range_condition} AND e.created_at BETWEEN %(since)s AND %(until)s AND {was_meant_for_subscription}
   AND {can_be_sent_now} AND e.is_sendable
   AND (e.stored_at <= (SELECT max(p.given_up_at) FROM {off_periods_join}
                         WHERE s.id = %(passed_by)s AND p.since = %(since)s)) IS NOT TRUE

-- name: would_old_worker_send_other_events
-- Whether a worker of 0.5.0 would send an event that the endpoint's account does not offer.
-- Such a worker runs an incident's backfill as a plain backfill.
SELECT true FROM ({plain_backfill_query} EXCEPT {wanted_events_query}) e WHERE {has_no_delivery} LIMIT 1

-- name: is_any_event_awaiting_fan_out
-- Whether an event that an incident's backfill has counted is still in the outbox,
-- so that its payload may not be stored yet.
SELECT true FROM webhook_outboxes o
 WHERE o.created_at BETWEEN %(since)s AND %(until)s
   AND (%(tenant)s::text = '*' OR o.tenant IS NOT DISTINCT FROM %(tenant)s)
   AND o.event_id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out')
 LIMIT 1

-- name: draft_backfill
WITH
-- Use EXCEPT instead of a join: the statistics show no deliveries for a new subscription,
-- so a join would become a quadratic nested loop.
missed AS (
    {wanted_events_query}
    UNION ALL
    {wanted_misdated_query}
    EXCEPT
    SELECT d.event_id FROM webhook_deliveries d
     WHERE d.subscription_id = %(subscription_id)s AND d.id >= fencepost_uuid7_floor(%(since)s)
),
t AS MATERIALIZED (SELECT fencepost_now() AS now),
drafted AS (
    INSERT INTO webhook_replays
           (id, filter, snapshot, reason, rate_per_second, matched, eligible, created_by, created_at, expires_at)
    SELECT coalesce(%(portion_of)s, fencepost_uuid7(t.now)), %(filter)s, pg_current_snapshot(), %(reason)s, %(rate)s,
           c.n, c.n, %(actor)s, t.now, t.now + %(life)s
      FROM (SELECT count(*) AS n FROM missed) c CROSS JOIN t
    RETURNING *
),
part AS (
    INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible)
    SELECT r.id, %(subscription_id)s, r.eligible FROM drafted r WHERE r.eligible > 0
)
SELECT {columns} FROM drafted

-- name: lock_retention
-- Block the deletion of old events during a backfill's batch:
-- it could delete an event without seeing the deliveries that the batch adds.
SELECT FROM webhook_retention FOR SHARE

-- name: lock_discard_rules
-- Keeps a discard of unsent events from starting during a backfill's batch. See webhook_follow_discard.
SELECT pg_advisory_xact_lock_shared(hashtextextended('webhook_discard_rules', 0))

-- name: lock_backfill_subscription
-- NOWAIT avoids a deadlock: a backfill locks its webhook_replays row and then the subscription,
-- and a tenant's removal locks them in the opposite order.
SELECT FROM webhook_subscriptions WHERE id = %(subscription_id)s FOR SHARE NOWAIT

-- name: postpone_backfill
UPDATE webhook_replay_parts SET next_batch_at = fencepost_now() + interval '1 second' WHERE replay_id = %(replay_id)s

-- name: run_backfill_batch
-- Creates deliveries and their trails, and updates counters and cursor, in one statement.
-- Each lookup of deliveries is a range in the order of one index,
-- so that stale statistics cannot make another index look cheaper.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
s AS MATERIALIZED (SELECT * FROM webhook_subscriptions WHERE id = %(subscription_id)s AND removed_at IS NULL),
-- Skip the off periods whose events were given up after the draft, as a replay skips deliveries discarded after it.
given_up AS MATERIALIZED (
    SELECT range_agg(tstzrange(p.since, greatest(p.since, p.until))) AS periods
      FROM s CROSS JOIN jsonb_to_recordset(s.off_periods)
           AS p(since timestamptz, until timestamptz, given_up_at timestamptz)
     WHERE p.given_up_at > %(drafted_at)s
),
misdated AS MATERIALIZED ({misdated_events_query} AND m.id > %(after)s),
-- The last event id that this batch scans.
-- It is rounded up to the end of its millisecond, because ids within one millisecond are in random order.
edge AS MATERIALIZED (
    SELECT (left(e.id::text, 13) || '-ffff-ffff-ffffffffffff')::uuid AS id
      FROM ((SELECT e.id FROM webhook_events e WHERE {range_condition} AND e.id > %(after)s
              ORDER BY e.id LIMIT %(looks)s)
            UNION ALL
            SELECT id FROM misdated) e
     WHERE EXISTS (SELECT FROM s)
     ORDER BY e.id
    OFFSET %(looks)s - 1 LIMIT 1
),
-- Scan this batch's events in publishing order. An event's position in that order comes from its deliveries to other
-- subscriptions, because the outbox row that held the position is gone.
looked AS MATERIALIZED (
    SELECT e.id, row_number() OVER published AS place, max(own.position) OVER published AS behind,
           own.subscription_id IS NULL AND (e.created_at <@ (SELECT periods FROM given_up)) IS NOT TRUE AS is_missing
      FROM (SELECT e.id, e.created_at FROM webhook_events e
             WHERE {range_condition} AND e.id > %(after)s
               AND e.id <= coalesce((SELECT id FROM edge), 'ffffffff-ffff-ffff-ffff-ffffffffffff')
            UNION ALL
            SELECT * FROM misdated m WHERE (m.id <= (SELECT id FROM edge)) IS NOT FALSE) e
      LEFT JOIN LATERAL (SELECT d.event_id, d.subscription_id, d.position FROM webhook_deliveries d
                          WHERE (d.event_id, d.subscription_id) >= (e.id, %(subscription_id)s)
                          ORDER BY d.event_id, d.subscription_id LIMIT 1) own
        ON own.event_id = e.id AND own.subscription_id = %(subscription_id)s
      LEFT JOIN LATERAL (SELECT d.position FROM webhook_deliveries d
                          WHERE (SELECT ordered FROM s) AND d.event_id = e.id
                          ORDER BY d.position DESC LIMIT 1) other ON true
     WHERE EXISTS (SELECT FROM s)
    WINDOW published AS (ORDER BY e.created_at, other.position, e.id ROWS UNBOUNDED PRECEDING)
),
picked AS MATERIALIZED (
    SELECT l.* FROM (SELECT * FROM looked WHERE is_missing ORDER BY place) l
     CROSS JOIN LATERAL ({wanted_events_query} AND e.id = l.id OFFSET 0) m
     WHERE (SELECT true FROM webhook_payloads p WHERE p.event_id = l.id)
     ORDER BY l.place
     LIMIT %(limit)s
),
held AS MATERIALIZED (
    SELECT e.*, p.behind, row_number() OVER (ORDER BY p.place) AS n
      FROM picked p
     CROSS JOIN LATERAL (SELECT e.id, e.event_type, e.node, e.sealed_by, e.created_at, e.erased_at
                           FROM webhook_events e WHERE e.id = p.id FOR SHARE NOWAIT) e
     WHERE e.erased_at IS NULL
),
-- An ordered subscription sends by position, then id.
-- So a backfilled delivery gets the position of the delivery that it must follow.
-- Find the highest position among those that precede this batch.
earlier AS MATERIALIZED (
    SELECT greatest(0,
           (SELECT max(d.position)
              FROM (SELECT d.position FROM webhook_deliveries d
                     WHERE (SELECT ordered FROM s) AND d.subscription_id >= %(subscription_id)s
                       AND (d.subscription_id, d.id)
                           < (%(subscription_id)s, (SELECT fencepost_uuid7_floor(min(created_at)) FROM held))
                     ORDER BY d.subscription_id DESC, d.id DESC LIMIT %(looks)s) d),
           (SELECT d.position FROM webhook_deliveries d
             WHERE d.replay_id BETWEEN %(replay_id)s AND %(replay_id)s
             ORDER BY d.replay_id DESC, d.id DESC LIMIT 1)) AS position
),
new AS MATERIALIZED (
    SELECT h.*, (ARRAY(SELECT fencepost_uuid7(t.now) FROM held CROSS JOIN t ORDER BY 1))[h.n] AS delivery_id FROM held h
),
made AS (
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, max_attempts,
            next_attempt_at, lane, position, is_ordered, tenant, replay_id, created_at, updated_at)
    SELECT h.delivery_id, h.id, s.id, h.event_type, 'ENCRYPTED', 2, s.max_attempts,
           t.now + (h.n - 1) * interval '1 microsecond',
           1, greatest(h.behind, b.position), s.ordered, nullif(s.tenant, '*'), %(replay_id)s, t.now, t.now
      FROM new h CROSS JOIN s CROSS JOIN t CROSS JOIN earlier b
     -- Insert in event order, so that concurrent backfills cannot deadlock.
     ORDER BY h.id
        ON CONFLICT (event_id, subscription_id) DO NOTHING
    RETURNING id
),
-- The trail's rows get the current time, so that the event's age does not count as a delivery delay.
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT h.delivery_id, a.seq, a.state, 0, a.detail, t.now
      FROM new h
     CROSS JOIN t
     CROSS JOIN LATERAL (VALUES
           (1, 'RECEIVED',
            jsonb_build_object('node', h.node, 'backfill', %(replay_id)s::uuid, 'published_at', h.created_at)),
           (2, 'ENCRYPTED',
            jsonb_build_object('key_id', (SELECT p.key_id FROM webhook_payloads p WHERE p.event_id = h.id),
                               'sealed_by', h.sealed_by))) AS a(seq, state, detail)
     WHERE (h.delivery_id IN (SELECT id FROM made)) IS TRUE   -- IS TRUE forces a hashed subplan, whatever the estimates
),
-- Advance the backfill's cursor only when the scanned range has no eligible events left.
done AS MATERIALIZED (
    SELECT m.n AS requeued, NULL::timestamptz AS last_at, false AS is_at_end,
           CASE WHEN p.is_through THEN (SELECT id FROM edge) END AS last_id,
           m.n = %(remaining)s OR p.is_through AND NOT EXISTS (SELECT FROM edge) AS is_last
      FROM (SELECT count(*) AS n FROM made) m
     CROSS JOIN (SELECT count(*) < %(limit)s AS is_through FROM picked) p
),

-- name: count_eligible_by_subscription
SELECT subscription_id, eligible FROM webhook_replay_parts WHERE replay_id = %(id)s

-- name: list_distinct_subscription_tenants
SELECT DISTINCT CASE WHEN tenant_since IS NULL THEN nullif(tenant, '*') END FROM webhook_subscriptions
 WHERE id = ANY (%(subs)s)

-- name: store_counts_per_node
-- Stores the other nodes' delivery counts, and sets when this portion's draft really expires.
-- A portion is drafted as already expired, so that it cannot start before it has those counts.
UPDATE {table} SET nodes = %(nodes)s, expires_at = expires_at + %(life)s WHERE id = %(id)s RETURNING {columns}

-- name: set_replay_part_fractions
UPDATE webhook_replay_parts p SET fraction = f.fraction
  FROM unnest(%(subs)s::uuid[], %(fractions)s::double precision[]) AS f(subscription_id, fraction)
 WHERE p.replay_id = %(id)s AND p.subscription_id = f.subscription_id

-- name: action_affects_tenant
-- Whether a bulk action may still touch deliveries of this tenant's events.
-- If so, the tenant cannot move to another node, because the action's snapshot is meaningless there.
coalesce(r.filter -> 'tenant' ? {tenant}, true) AND (r.eligible > 0 OR r.filter ? 'unsent')
AND EXISTS (SELECT FROM webhook_subscriptions s WHERE s.tenant IN ({tenant}, '*') AND {has_subscription})

-- name: replay_has_subscription
EXISTS (SELECT FROM webhook_replay_parts p
         WHERE p.replay_id = r.id AND p.subscription_id = s.id AND p.next_batch_at IS NOT NULL)

-- name: discard_has_subscription
coalesce(r.filter -> 'sub' ? s.id::text, true)

-- name: find_moving_tenant
SELECT m.tenant FROM webhook_residents m JOIN {table} r ON r.id = %(id)s
 WHERE m.state IN ('arriving', 'leaving') AND {action_affects_tenant}
 LIMIT 1

-- name: expire_tenant_drafts
UPDATE {table} r SET expires_at = fencepost_now()
 WHERE r.state = 'DRAFT' AND r.expires_at > fencepost_now() AND {action_affects_tenant}

-- name: find_unfinished_action_of_tenant
SELECT {columns} FROM {table} r WHERE r.state IN ('RUNNING', 'PAUSED') AND {action_affects_tenant} ORDER BY r.id LIMIT 1
