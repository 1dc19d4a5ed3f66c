-- Until now, workers of 0.8.0 have added outcomes to whole replays only.
-- So add the outcomes that still wait, and count again the parts of the replays that may have changed since 0144.
LOCK webhook_replays, webhook_replay_outcomes;

DO $$
DECLARE
    replay uuid;
BEGIN
    FOR replay IN
        WITH
        taken AS (DELETE FROM webhook_replay_outcomes RETURNING *),
        summed AS (SELECT o.replay_id, sum(o.delivered) AS delivered, sum(o.failed) AS failed, sum(o.passed_on) AS passed_on
                     FROM taken o GROUP BY o.replay_id),
        added AS (UPDATE webhook_replays r
                     SET delivered = r.delivered + s.delivered, failed = r.failed + s.failed,
                         passed_on = r.passed_on + s.passed_on
                    FROM summed s WHERE r.id = s.replay_id)
        SELECT r.id FROM webhook_replays r
         WHERE r.id IN (SELECT replay_id FROM summed) OR r.state IN ('RUNNING', 'PAUSED')
            OR (r.delivered, r.failed) <> (SELECT sum(p.delivered), sum(p.failed) FROM webhook_replay_parts p
                                            WHERE p.replay_id = r.id)
               AND r.finished_at > fencepost_now() - interval '1 day'
    LOOP
        PERFORM webhook_count_replay_parts(replay);
    END LOOP;
END $$;
DROP FUNCTION webhook_count_replay_parts;
ALTER TABLE webhook_replay_outcomes ALTER subscription_id SET NOT NULL;

-- What an unfinished replay has requeued, and no worker has attempted yet, counts as handed over.
-- The trail tells what it was before. A delivery that a backfill made has no such row.
INSERT INTO webhook_replay_queue
       (replay_id, subscription_id, is_handed_over, place, delivery_id, event_type, moved_in,
        attempt_count, fencing_token, former_state, former_lane, former_due_at, former_dead_at, former_dead_reason,
        former_discarded_at, former_updated_at)
SELECT r.id, d.subscription_id, true, CASE WHEN d.is_ordered THEN coalesce(d.position, 9223372036854775807) ELSE 0 END,
       d.id, d.event_type, coalesce(former.written_in::text::xid8, d.moved_in),
       d.attempt_count, d.fencing_token, former.state, d.lane,
       CASE former.state WHEN 'RETRIED' THEN coalesce((former.detail ->> 'due_at')::timestamptz, former.created_at) END,
       CASE former.state WHEN 'DLQ' THEN former.created_at END,
       CASE former.state WHEN 'DLQ' THEN coalesce(former.detail ->> 'reason', 'replay_stopped') END,
       (SELECT a.created_at FROM webhook_delivery_attempts a
         WHERE a.delivery_id = d.id AND a.seq = former.seq - 1 AND a.state = 'DISCARDED'),
       former.created_at
  FROM webhook_replays r
 CROSS JOIN LATERAL (SELECT * FROM webhook_deliveries d WHERE d.replay_id = r.id OFFSET 0) d
 CROSS JOIN LATERAL (
       SELECT a.seq, a.state FROM webhook_delivery_attempts a
        WHERE a.delivery_id = d.id AND a.state IN ('ENCRYPTED', 'REPLAYED', 'ATTEMPTED')
          AND d.next_attempt_at IS NOT NULL
        ORDER BY a.seq DESC LIMIT 1) latest
  LEFT JOIN webhook_delivery_attempts former
    ON latest.state = 'REPLAYED' AND former.delivery_id = d.id AND former.seq = latest.seq - 1
 WHERE r.state IN ('RUNNING', 'PAUSED') AND latest.state <> 'ATTEMPTED';

UPDATE webhook_replay_parts p
   SET listed = p.requeued + p.skipped, is_listed = p.next_batch_at IS NULL,
       is_in_order = (SELECT s.ordered FROM webhook_subscriptions s WHERE s.id = p.subscription_id) IS TRUE,
       sending = (SELECT count(*) FROM webhook_replay_queue q
                   WHERE q.replay_id = p.replay_id AND q.subscription_id = p.subscription_id),
       next_batch_at = '-infinity'
 WHERE p.replay_id IN (SELECT r.id FROM webhook_replays r WHERE r.state IN ('RUNNING', 'PAUSED'));

UPDATE webhook_replays r
   SET next_batch_at = CASE WHEN r.state IN ('RUNNING', 'PAUSED') THEN fencepost_now() END,
       sending = (SELECT count(*) FROM webhook_replay_queue q WHERE q.replay_id = r.id)
 WHERE r.state IN ('RUNNING', 'PAUSED') OR r.next_batch_at IS NOT NULL;

CREATE FUNCTION webhook_withdraw_stopped(replay uuid, also_from uuid[] DEFAULT '{}') RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off SET jit = off AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
BEGIN
    WITH
    stopped AS MATERIALIZED (
        SELECT p.subscription_id FROM webhook_replays r JOIN webhook_replay_parts p ON p.replay_id = r.id
         WHERE r.id = replay AND p.sending > 0
           AND (r.state <> 'RUNNING' OR p.paused_reason IS NOT NULL OR p.subscription_id = ANY (also_from))
    ),
    unsent AS MATERIALIZED (
        SELECT d.delivery_row, q.queue_row, q.former_replay_id, q.moved_in, q.former_state, q.former_lane, q.former_due_at,
               q.former_first_attempt_at, q.former_dead_at, q.former_dead_reason, q.former_discarded_at, q.former_updated_at
          FROM stopped p
         CROSS JOIN LATERAL (
               SELECT q.ctid AS queue_row, q.* FROM webhook_replay_queue q
                WHERE q.replay_id = replay AND q.subscription_id = p.subscription_id AND q.is_handed_over OFFSET 0) q
         CROSS JOIN LATERAL (
               SELECT d.ctid AS delivery_row FROM webhook_deliveries d
                WHERE d.id = q.delivery_id
                  AND d.current_state IN ('ENCRYPTED', 'RETRIED')       -- guard: it waits
                  AND d.attempt_count = q.attempt_count                 -- guard: not attempted
                  AND d.replay_id IS NOT DISTINCT FROM replay           -- guard: not taken over
                  FOR NO KEY UPDATE OF d SKIP LOCKED) d
    ),
    -- A person's pause or cancel also ends the retries of what has failed again. They go on naming the replay.
    retrying AS MATERIALIZED (
        SELECT d.*
          FROM webhook_replays r
          JOIN webhook_replay_parts p ON p.replay_id = r.id AND p.requeued > p.delivered + p.failed + p.passed_on
         CROSS JOIN LATERAL (
               SELECT d.ctid AS delivery_row, d.first_attempt_at FROM webhook_deliveries d
                WHERE d.subscription_id = p.subscription_id AND d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
                  AND d.replay_id IS NOT DISTINCT FROM replay           -- guard: not taken over
                  AND (d.id, d.attempt_count) NOT IN (                  -- guard: attempted
                      SELECT q.delivery_id, q.attempt_count FROM webhook_replay_queue q
                       WHERE q.replay_id = replay AND q.subscription_id = p.subscription_id AND q.is_handed_over)
                  -- Its retries are the replay's, unless it had them before, or somebody has sent it again since.
                  AND (SELECT a.detail @> jsonb_build_object('replay_id', replay) AND b.detail ->> 'reason' = 'replay'
                         FROM webhook_delivery_attempts a
                         JOIN webhook_delivery_attempts b ON b.delivery_id = a.delivery_id AND b.seq = a.seq + 1
                        WHERE a.delivery_id = d.id AND a.state = 'REPLAYED'
                        ORDER BY a.seq DESC LIMIT 1) IS NOT FALSE
                  FOR NO KEY UPDATE OF d SKIP LOCKED) d
         WHERE r.id = replay AND (r.state = 'CANCELLED' OR r.state = 'PAUSED' AND r.paused_reason IS NULL)
    ),
    taken AS MATERIALIZED (
        SELECT * FROM unsent
        UNION ALL
        SELECT delivery_row, NULL, replay, pg_current_xact_id(), NULL, NULL, NULL, first_attempt_at, NULL, NULL, NULL, NULL
          FROM retrying
        LIMIT (SELECT NULL::int)
    ),
    -- With its former moved_in and updated_at, a delivery is unchanged for every draft that counted it.
    -- A retry has no former state, nor has a delivery that a backfill made, so they become dead letters.
    moved AS (
        UPDATE webhook_deliveries d
           SET current_state = coalesce(u.former_state, 'DLQ'), seq = d.seq + 2, lane = coalesce(u.former_lane, d.lane),
               next_attempt_at = u.former_due_at, first_attempt_at = u.former_first_attempt_at,
               dead_at = CASE WHEN u.former_state IS NULL THEN moment ELSE u.former_dead_at END,
               dead_reason = CASE WHEN u.former_state IS NULL THEN 'replay_stopped' ELSE u.former_dead_reason END,
               discarded_at = u.former_discarded_at, replay_id = u.former_replay_id,
               moved_in = u.moved_in, updated_at = coalesce(u.former_updated_at, moment)
          FROM taken u
         WHERE d.ctid = u.delivery_row
        RETURNING d.id, d.subscription_id, d.seq, d.fencing_token, d.current_state, d.dead_reason, d.next_attempt_at,
                  u.queue_row
    ),
    trail AS (
        INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail, fencing_token, created_at)
        SELECT m.id, r.*, m.fencing_token, moment
          FROM moved m
         CROSS JOIN LATERAL (
               VALUES (m.seq - 1, 'WITHDRAWN', jsonb_build_object('replay_id', replay)),
                      (m.seq, m.current_state,
                       jsonb_strip_nulls(jsonb_build_object(
                           'restored', true, 'reason', m.dead_reason, 'due_at', m.next_attempt_at)))) r
    ),
    put_back AS (
        UPDATE webhook_replay_queue q SET is_handed_over = false WHERE q.ctid = ANY (ARRAY(SELECT queue_row FROM moved))
    )
    -- webhook_note_replayed counts each unsent one as passed on, because it no longer names the replay.
    INSERT INTO webhook_replay_outcomes (replay_id, subscription_id, delivery_id, delivered, failed, passed_on, withdrawn)
    SELECT replay, m.subscription_id, m.id, 0, 0, -1, 1 FROM moved m WHERE m.queue_row IS NOT NULL;
END $$;

CREATE FUNCTION webhook_withdraw_from(subscriptions uuid[]) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    allowed CONSTANT uuid[] := ARRAY(SELECT s FROM unnest(subscriptions) s
                                      WHERE fencepost_tenant() IS NULL OR fencepost_owns_subscription(s));
    replay uuid;
BEGIN
    FOR replay IN
        SELECT r.id FROM webhook_replays r
         WHERE (r.state = 'RUNNING' OR r.next_batch_at IS NOT NULL)
           AND EXISTS (SELECT FROM webhook_replay_parts p
                        WHERE p.replay_id = r.id AND p.subscription_id = ANY (allowed) AND p.next_batch_at IS NOT NULL)
         ORDER BY r.id
           FOR NO KEY UPDATE
    LOOP
        PERFORM webhook_withdraw_stopped(replay, allowed);
        -- The front is not known until the part's next turn.
        UPDATE webhook_replay_parts p
           SET front_position = 0, front_id = '00000000-0000-0000-0000-000000000000', next_batch_at = '-infinity'
         WHERE p.replay_id = replay AND p.subscription_id = ANY (allowed) AND p.sending > 0;
    END LOOP;
END $$;

CREATE FUNCTION webhook_follow_replay() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
BEGIN
    -- This does not wait for a worker, which could send them as it starts.
    PERFORM webhook_withdraw_stopped(NEW.id);
    UPDATE webhook_replays SET next_batch_at = '-infinity', waits_for = NULL, seconds_left = NULL WHERE id = NEW.id;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_replays_follow AFTER UPDATE OF state ON webhook_replays
FOR EACH ROW WHEN ((NEW.state <> OLD.state OR NEW.paused_reason IS DISTINCT FROM OLD.paused_reason) AND NEW.state <> 'DONE')
EXECUTE FUNCTION webhook_follow_replay();

-- A tenant reads its own parts of operators' replays here, so each state is that of the part.
-- "own" leaves out a part that may count deliveries from before its subscription had a tenant.
CREATE OR REPLACE VIEW webhook_started_replays AS
SELECT r.id, r.started_at, p.subscription_id,
       CASE WHEN p.sending = 0 AND p.requeued + p.skipped >= p.eligible THEN 'DONE'
            WHEN r.state = 'RUNNING' AND p.paused_reason IS NOT NULL THEN 'PAUSED'
            WHEN r.state = 'FAILED' THEN 'CANCELLED'
            ELSE r.state END AS state,
       p.waits_for IS NOT NULL AS is_waiting,
       own.eligible, own.requeued, own.skipped, own.sending, own.delivered, own.failed, own.passed_on
  FROM webhook_replays r
  JOIN webhook_replay_parts p ON p.replay_id = r.id
  LEFT JOIN webhook_replay_parts own
    ON own.replay_id = p.replay_id AND own.subscription_id = p.subscription_id
   AND (SELECT d.tenant IS NULL FROM webhook_deliveries d
         WHERE d.subscription_id = ANY (ARRAY[p.subscription_id]) ORDER BY d.subscription_id, d.id LIMIT 1) IS NOT TRUE
 WHERE r.started_at IS NOT NULL;
