ALTER TABLE webhook_replays
    ADD sending bigint NOT NULL DEFAULT 0,
    ADD paused_parts integer NOT NULL DEFAULT 0,
    ADD waits_for text,
    ADD seconds_left double precision;

ALTER TABLE webhook_replay_parts
    ADD skipped bigint NOT NULL DEFAULT 0,
    ADD sending bigint NOT NULL DEFAULT 0,
    ADD delivered bigint NOT NULL DEFAULT 0,
    ADD failed bigint NOT NULL DEFAULT 0,
    ADD passed_on bigint NOT NULL DEFAULT 0,
    ADD recent boolean[] NOT NULL DEFAULT '{}',
    ADD paused_reason text,
    ADD waits_for text,
    ADD listed bigint NOT NULL DEFAULT 0,
    ADD is_listed boolean NOT NULL DEFAULT false,
    ADD is_in_order boolean NOT NULL DEFAULT false,
    ADD front_position bigint DEFAULT 0,
    ADD front_id uuid NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
    ADD successes double precision NOT NULL DEFAULT 0,
    ADD pace double precision NOT NULL DEFAULT 0,
    ADD measured_seconds double precision NOT NULL DEFAULT 0,
    ADD measured_at timestamptz,
    ADD rate_used_until timestamptz;

ALTER TABLE webhook_replay_outcomes
    ADD subscription_id uuid,
    ADD withdrawn smallint NOT NULL DEFAULT 0;

-- The replays that a worker must look at (lock_due_replay).
CREATE INDEX webhook_replays_due ON webhook_replays (id) WHERE next_batch_at IS NOT NULL;

CREATE TABLE webhook_replay_queue (
    replay_id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    is_handed_over boolean NOT NULL DEFAULT false,
    place bigint NOT NULL,
    delivery_id uuid NOT NULL,
    event_type text NOT NULL,
    moved_in xid8 NOT NULL,
    attempt_count integer,
    fencing_token bigint,
    former_state text,
    former_lane smallint,
    former_due_at timestamptz,
    former_first_attempt_at timestamptz,
    former_dead_at timestamptz,
    former_dead_reason text,
    former_discarded_at timestamptz,
    former_replay_id uuid,
    former_updated_at timestamptz,
    CONSTRAINT webhook_replay_queue_pkey PRIMARY KEY (replay_id, subscription_id, is_handed_over, place, delivery_id)
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, autovacuum_vacuum_cost_delay = 0);

CREATE OR REPLACE FUNCTION webhook_note_replayed() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    is_ours CONSTANT int := (NEW.replay_id IS NOT DISTINCT FROM OLD.replay_id)::int;
    is_filtered CONSTANT boolean := NEW.dead_reason IS NOT DISTINCT FROM 'filtered';
    filtered CONSTANT int := is_filtered::int - (OLD.dead_reason IS NOT DISTINCT FROM 'filtered')::int;
BEGIN
    IF fencepost_is_replicating() THEN   -- the outcome is replicated too
        RETURN NULL;
    END IF;
    INSERT INTO webhook_replay_outcomes (replay_id, subscription_id, delivery_id, delivered, failed, passed_on, is_failure)
    SELECT OLD.replay_id, OLD.subscription_id, OLD.id, n.delivered, n.failed, n.passed_on, n.is_failure
      FROM (SELECT is_ours * ((NEW.current_state = 'DELIVERED')::int - (OLD.current_state = 'DELIVERED')::int) AS delivered,
                   is_ours * ((NEW.current_state = 'DLQ')::int - (OLD.current_state = 'DLQ')::int - filtered) AS failed,
                   CASE WHEN is_ours = 0 THEN (OLD.next_attempt_at IS NOT NULL)::int ELSE filtered END AS passed_on,
                   -- An answer, or none in time; not a lease that ran out, and not a fault of our own.
                   CASE WHEN OLD.worker_id IS NOT NULL AND NEW.expiries = 0 AND NEW.budget_start = OLD.budget_start
                         AND (OLD.current_state = 'ATTEMPTED' OR NEW.current_state = 'DLQ') AND NOT is_filtered
                        THEN NEW.current_state <> 'DELIVERED' END AS is_failure) n
     WHERE (n.delivered, n.failed, n.passed_on) <> (0, 0, 0) OR n.is_failure IS NOT NULL;
    RETURN NULL;
END $$;

-- Earlier releases counted outcomes only for the whole replay.
-- A delivery that no longer names its replay is taken to have arrived, unless the replay has only one part.
CREATE FUNCTION webhook_count_replay_parts(replay uuid) RETURNS void LANGUAGE sql AS $$
    UPDATE webhook_replay_parts p
       SET skipped = CASE WHEN p.next_batch_at IS NULL THEN p.eligible - p.requeued ELSE 0 END,
           failed = CASE WHEN r.eligible = p.eligible THEN r.failed ELSE coalesce(c.failed, 0) END,
           passed_on = CASE WHEN r.eligible = p.eligible THEN r.passed_on ELSE coalesce(c.filtered, 0) END,
           delivered = CASE WHEN r.eligible = p.eligible THEN r.delivered
                            ELSE p.requeued - coalesce(c.undelivered, 0) END
      FROM webhook_replays r
      JOIN webhook_replay_parts same ON same.replay_id = r.id
      LEFT JOIN (SELECT d.subscription_id, count(*) AS undelivered,
                        count(*) FILTER (WHERE d.dead_reason <> 'filtered') AS failed,
                        count(*) FILTER (WHERE d.dead_reason = 'filtered') AS filtered
                   FROM webhook_deliveries d
                  WHERE d.replay_id = replay AND d.current_state <> 'DELIVERED'
                  GROUP BY d.subscription_id) c ON c.subscription_id = same.subscription_id
     WHERE r.id = replay AND (p.replay_id, p.subscription_id) = (same.replay_id, same.subscription_id)
$$;
