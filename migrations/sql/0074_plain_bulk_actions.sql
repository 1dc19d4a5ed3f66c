-- Bulk actions store their real state and filter. Version 0.3.0 reads true_state and scope, which now repeat them.
DROP TRIGGER webhook_replays_hidden ON webhook_replays;
DROP TRIGGER webhook_discards_hidden ON webhook_discards;
DROP FUNCTION webhook_hide_bulk_action();

UPDATE webhook_replays SET state = true_state, is_hidden = false, filter = coalesce(scope, filter), scope = coalesce(scope, filter);
UPDATE webhook_discards SET state = true_state, is_hidden = false, filter = coalesce(scope, filter), scope = coalesce(scope, filter);
ALTER TABLE webhook_discards
    DROP CONSTRAINT webhook_discards_state_check,
    ADD CONSTRAINT webhook_discards_state_check CHECK (state IN ('DRAFT', 'RUNNING', 'CANCELLED', 'DONE', 'FAILED'));

CREATE FUNCTION webhook_name_tenant() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF NEW.tenant IS NOT NULL THEN
        NEW.filter := pg_catalog.jsonb_build_object('tenant', ARRAY[NEW.tenant]) || NEW.filter;
    END IF;
    NEW.scope := NEW.filter;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_name_tenant() FROM PUBLIC;
CREATE TRIGGER webhook_replays_tenant BEFORE INSERT ON webhook_replays FOR EACH ROW EXECUTE FUNCTION webhook_name_tenant();
CREATE TRIGGER webhook_discards_tenant BEFORE INSERT ON webhook_discards FOR EACH ROW EXECUTE FUNCTION webhook_name_tenant();

CREATE OR REPLACE FUNCTION webhook_copy_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    NEW.erased_at := CASE WHEN NEW.removed_at = OLD.removed_at THEN OLD.erased_at END;
    IF NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL THEN
        UPDATE webhook_replays SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR filter -> 'tenant' = jsonb_build_array(NEW.id));
        UPDATE webhook_discards SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR filter -> 'tenant' = jsonb_build_array(NEW.id));
    END IF;
    -- A node that catches up can get a removal and the next creation at once. The removal's scan must end before new events come.
    IF NEW.removed_at IS NULL AND OLD.removed_at IS NOT NULL THEN
        UPDATE webhook_removals r SET last_id = NULL WHERE r.tenant = NEW.id AND r.last_id IS NOT NULL;
        IF FOUND THEN
            INSERT INTO webhook_erasures (event_id, tenant)
            SELECT e.id, e.tenant FROM webhook_events e WHERE e.tenant = NEW.id AND e.erased_at IS NULL ON CONFLICT DO NOTHING;
            DELETE FROM webhook_tenant_idempotency_keys k WHERE k.tenant = NEW.id;
            UPDATE webhook_events e SET idempotency_key = NULL WHERE e.tenant = NEW.id AND e.idempotency_key IS NOT NULL;
        END IF;
    END IF;
    IF NEW.resumed_at IS DISTINCT FROM OLD.resumed_at THEN
        DELETE FROM webhook_failing_subscriptions f USING webhook_subscriptions s WHERE s.tenant = NEW.id AND f.subscription_id = s.id;
    END IF;
    RETURN NEW;
END $$;
