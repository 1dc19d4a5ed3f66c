ALTER TABLE webhook_replay_outcomes ADD PRIMARY KEY (id);
ALTER TABLE webhook_retention ADD COLUMN is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row);

-- A superuser's session can set the role too, but only a background process writes without a statement.
CREATE FUNCTION fencepost_is_replicating() RETURNS boolean
    LANGUAGE sql
    AS $$ SELECT current_setting('session_replication_role') = 'replica' AND current_query() IS NULL $$;

CREATE FUNCTION webhook_follow_sequence() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
DECLARE
    counter CONSTANT regclass := TG_ARGV[0];
    used bigint;
BEGIN
    IF TG_TABLE_NAME = 'webhook_deliveries' THEN
        used := NEW.position;
    ELSE
        used := NEW.id;
    END IF;
    IF fencepost_is_replicating() AND used > coalesce(pg_sequence_last_value(counter), 0) THEN
        -- Tables that share a sequence are copied in parallel.
        PERFORM pg_advisory_lock(counter::oid::integer, 0);
        PERFORM setval(counter, greatest(used, pg_sequence_last_value(counter)));
        PERFORM pg_advisory_unlock(counter::oid::integer, 0);
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_deliveries FOR EACH ROW
    WHEN (current_setting('session_replication_role') = 'replica') EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_sequence;   -- doctor expects this of all its triggers
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_fenced_writes FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_fenced_writes_id_seq');
ALTER TABLE webhook_fenced_writes ENABLE REPLICA TRIGGER webhook_sequence;
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_operator_actions FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_operator_actions_id_seq');
ALTER TABLE webhook_operator_actions ENABLE REPLICA TRIGGER webhook_sequence;
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_replay_outcomes FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_replay_outcomes_id_seq');
ALTER TABLE webhook_replay_outcomes ENABLE REPLICA TRIGGER webhook_sequence;

CREATE OR REPLACE FUNCTION webhook_refuse_move() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    IF fencepost_is_replicating() THEN   -- the publisher has checked it
        RETURN coalesce(NEW, OLD);
    END IF;
    IF TG_OP <> 'UPDATE' AND current_setting('role') = 'fencepost_owner' AND current_setting('fencepost.moving', true) = 'on'
       AND coalesce(NEW.worker_id, OLD.worker_id) IS NULL THEN
        RETURN coalesce(NEW, OLD);
    END IF;
    IF TG_OP = 'INSERT' THEN
        RAISE EXCEPTION 'a delivery cannot begin as % (seq %, attempt_count %, fencing_token %)',
            NEW.current_state, NEW.seq, NEW.attempt_count, NEW.fencing_token
            USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
    END IF;
    IF TG_OP = 'DELETE' THEN
        RAISE EXCEPTION 'delivery % is %: only a finished one may be deleted', OLD.id, OLD.current_state
            USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
    END IF;
    RAISE EXCEPTION 'illegal move of delivery %: % -> %, seq % -> %, fencing_token % -> %, attempt_count % -> %, worker_id % -> %',
        OLD.id, OLD.current_state, NEW.current_state, OLD.seq, NEW.seq, OLD.fencing_token, NEW.fencing_token,
        OLD.attempt_count, NEW.attempt_count, coalesce(OLD.worker_id, '-'), coalesce(NEW.worker_id, '-')
        USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
END $$;

CREATE OR REPLACE FUNCTION webhook_note_replayed() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
DECLARE
    is_ours CONSTANT int := (NEW.replay_id IS NOT DISTINCT FROM OLD.replay_id)::int;
    is_filtered CONSTANT boolean := NEW.dead_reason IS NOT DISTINCT FROM 'filtered';
    filtered CONSTANT int := is_filtered::int - (OLD.dead_reason IS NOT DISTINCT FROM 'filtered')::int;
BEGIN
    IF fencepost_is_replicating() THEN   -- the outcome is replicated too
        RETURN NULL;
    END IF;
    INSERT INTO webhook_replay_outcomes (replay_id, delivery_id, delivered, failed, passed_on, is_failure)
    SELECT OLD.replay_id, OLD.id, n.delivered, n.failed, n.passed_on, n.is_failure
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

CREATE OR REPLACE FUNCTION webhook_note_private_type() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    -- A subscriber of the whole database gets this row from its publisher. A node of a fleet does not.
    IF fencepost_is_replicating() AND NOT EXISTS (SELECT FROM webhook_nodes) THEN
        RETURN NULL;
    END IF;
    INSERT INTO webhook_once_private_types VALUES (NEW.name) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
