-- 0150 gives this its body. That step cannot lock deliveries: it holds subscriptions, for which workers wait with theirs.
CREATE FUNCTION webhook_tell_of_dead_letter() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$;

-- Only a statement that sets dead_at evaluates the condition, which claims and plain successes do not.
-- A stopped replay puts a dead letter back with its former updated_at. That is no new death.
-- A subscriber of logical replication gets the event from its publisher, and would stop at a deferred trigger.
CREATE CONSTRAINT TRIGGER webhook_deliveries_tell_dead AFTER UPDATE OF dead_at ON webhook_deliveries
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (NEW.dead_at IS NOT NULL AND current_setting('session_replication_role') <> 'replica'
          AND (OLD.worker_id IS NOT NULL OR NEW.dead_reason = 'replay_stopped' AND NEW.updated_at >= OLD.updated_at))
    EXECUTE FUNCTION webhook_tell_of_dead_letter();
