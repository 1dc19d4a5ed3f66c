-- PostgreSQL parses a constraint or a trigger's condition again for every statement, and lists of texts are the slowest part. It
-- calls an immutable function once for each statement. The stored rows have met the same conditions, so none is validated.
ALTER TABLE webhook_deliveries
    DROP CONSTRAINT state_known,
    ADD CONSTRAINT state_known CHECK (current_state = ANY (webhook_states('all'))) NOT VALID,
    DROP CONSTRAINT held_has_lease,
    ADD CONSTRAINT held_has_lease CHECK ((current_state = ANY (webhook_states('held'))) = (worker_id IS NOT NULL)
                                         AND (worker_id IS NULL) = (lease_expires_at IS NULL)) NOT VALID,
    DROP CONSTRAINT unfinished_has_due,
    ADD CONSTRAINT unfinished_has_due CHECK ((current_state = ANY (webhook_states('unfinished'))) = (next_attempt_at IS NOT NULL)) NOT VALID;
ALTER TABLE webhook_delivery_attempts
    DROP CONSTRAINT trail_state_known,
    ADD CONSTRAINT trail_state_known CHECK (state = ANY (webhook_states('trail'))) NOT VALID;

-- Each of these functions returns one condition, whose clauses `make mutants` leaves out in turn.

-- A move is a legal transition with its exact number of trail rows, or a heartbeat. Only a claim increments the token, and only an
-- attempt the count. A lease changes workers only through a claim, where one side is NULL.
CREATE FUNCTION webhook_is_illegal_move(
    old_state text, new_state text, old_seq integer, new_seq integer, old_token bigint, new_token bigint, old_attempts integer,
    new_attempts integer, old_worker text, new_worker text, moves text[])
RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN (old_state || '>' || new_state || '+' || (new_seq - old_seq)::text <> ALL (moves)
            AND (new_state <> old_state OR new_seq <> old_seq))
        OR new_token <> old_token + (new_state = 'LEASED' AND old_state <> 'LEASED')::int
        OR new_attempts <> old_attempts + (new_state = 'ATTEMPTED' AND old_state <> 'ATTEMPTED')::int
        OR new_worker <> old_worker;
END $$;
CREATE OR REPLACE TRIGGER webhook_deliveries_legal_move AFTER UPDATE ON webhook_deliveries FOR EACH ROW
    WHEN (webhook_is_illegal_move(OLD.current_state, NEW.current_state, OLD.seq, NEW.seq, OLD.fencing_token, NEW.fencing_token,
                                  OLD.attempt_count, NEW.attempt_count, OLD.worker_id, NEW.worker_id, webhook_states('moves')))
    EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_move;

-- A delivery may be written with its first lease. Its trail has every step.
CREATE FUNCTION webhook_is_illegal_start(state text, seq integer, token bigint, attempts integer, budget_start integer, expiries integer)
RETURNS boolean LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN (seq = CASE state WHEN 'RECEIVED' THEN 1 WHEN 'ENCRYPTED' THEN 2 WHEN 'LEASED' THEN 3 END) IS NOT TRUE
        OR token <> (state = 'LEASED')::int
        OR attempts <> 0
        OR budget_start <> 0
        OR expiries <> 0;
END $$;
CREATE OR REPLACE TRIGGER webhook_deliveries_legal_start BEFORE INSERT ON webhook_deliveries FOR EACH ROW
    WHEN (webhook_is_illegal_start(NEW.current_state, NEW.seq, NEW.fencing_token, NEW.attempt_count, NEW.budget_start, NEW.expiries))
    EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_start;
