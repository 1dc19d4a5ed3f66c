CREATE UNLOGGED SEQUENCE webhook_silent_commits MINVALUE 0;

-- A transaction that notifies holds a server-wide lock until its commit is flushed, so only one at a time may.
CREATE OR REPLACE FUNCTION webhook_ring() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
DECLARE
    bell CONSTANT oid := 'webhook_outbox'::regclass;
BEGIN
    IF coalesce(pg_sequence_last_value('webhook_asleep_until'), 0) <= date_part('epoch', fencepost_now()) THEN
        RETURN NULL;
    ELSIF right(current_query(), 250) COLLATE "C" ILIKE '%PREPARE TRANSACTION %' THEN   -- which refuses NOTIFY
        RETURN NULL;
    END IF;
    IF NOT pg_try_advisory_xact_lock(bell::integer, 0) THEN
        -- The worker that the lock's holder wakes will see this, and poll until we have committed.
        PERFORM setval('webhook_silent_commits', pg_current_xact_id()::text::bigint);
        -- Try again, because the holder may have woken it before that.
        IF NOT pg_try_advisory_xact_lock(bell::integer, 0) THEN
            RETURN NULL;
        END IF;
    END IF;
    PERFORM pg_notify('webhook_outbox_' || bell, '');
    RETURN NULL;
END $$;

-- Every edit has an audit entry, and ends the workers' quiet.
CREATE CONSTRAINT TRIGGER webhook_operator_actions_doorbell AFTER INSERT ON webhook_operator_actions
    INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION webhook_ring();

-- Deferred, so that the lock is held only while committing. WHEN keeps busy producers from calling the function.
DROP TRIGGER webhook_outbox_doorbell ON webhook_outbox;
CREATE CONSTRAINT TRIGGER webhook_outbox_doorbell AFTER INSERT ON webhook_outbox INITIALLY DEFERRED FOR EACH ROW
    WHEN (pg_sequence_last_value('webhook_asleep_until') > date_part('epoch', fencepost_now())) EXECUTE FUNCTION webhook_ring();
DROP TRIGGER webhook_tenant_outbox_doorbell ON webhook_tenant_outbox;
CREATE CONSTRAINT TRIGGER webhook_tenant_outbox_doorbell AFTER INSERT ON webhook_tenant_outbox INITIALLY DEFERRED FOR EACH ROW
    WHEN (pg_sequence_last_value('webhook_asleep_until') > date_part('epoch', fencepost_now())) EXECUTE FUNCTION webhook_ring();

-- As in 0089. They are here so that only one revision locks the outboxes.
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_outbox FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_outbox ENABLE REPLICA TRIGGER webhook_sequence;
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_tenant_outbox FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_tenant_outbox ENABLE REPLICA TRIGGER webhook_sequence;
