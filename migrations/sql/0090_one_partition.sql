CREATE OR REPLACE FUNCTION webhook_refuse_change() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        IF NOT EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = OLD.delivery_id) OR fencepost_is_replicating() THEN
            RETURN NULL;
        END IF;
    ELSIF TG_OP = 'TRUNCATE' THEN
        -- Test frameworks truncate every table.
        IF NOT EXISTS (SELECT FROM webhook_delivery_attempts) THEN
            RETURN NULL;
        END IF;
    END IF;
    RAISE EXCEPTION 'the trail is append-only: % of % is refused', TG_OP, TG_TABLE_NAME
        USING ERRCODE = 'insufficient_privilege', TABLE = TG_TABLE_NAME;
END $$;

CREATE TABLE webhook_delivery_attempts_default PARTITION OF webhook_delivery_attempts DEFAULT
    WITH (autovacuum_vacuum_scale_factor = 0.05);
CREATE TRIGGER webhook_trail_no_truncate BEFORE TRUNCATE ON webhook_delivery_attempts_default
    FOR EACH STATEMENT EXECUTE FUNCTION webhook_refuse_change();
ALTER TABLE webhook_delivery_attempts_default ENABLE ALWAYS TRIGGER webhook_trail_no_truncate;

-- A trigger BEFORE DELETE would lock each row first, which doubles the WAL.
DROP TRIGGER webhook_trail_append_only ON webhook_delivery_attempts;
CREATE TRIGGER webhook_trail_append_only AFTER UPDATE OR DELETE ON webhook_delivery_attempts
    FOR EACH ROW EXECUTE FUNCTION webhook_refuse_change();
ALTER TABLE webhook_delivery_attempts ENABLE ALWAYS TRIGGER webhook_trail_append_only;

-- Programs of 0.4.0 still call these two.
CREATE OR REPLACE FUNCTION webhook_ensure_partitions(days_ahead integer DEFAULT 3) RETURNS integer
    LANGUAGE plpgsql
    AS $$ BEGIN RETURN 0; END $$;

CREATE OR REPLACE FUNCTION webhook_attach_partition(part text, low uuid, high uuid) RETURNS void
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    EXECUTE format('DROP TABLE %I', part);
END $$;

ALTER TABLE webhook_retention
    ADD COLUMN last_trail_id uuid NOT NULL DEFAULT '00000000-0000-0000-0000-000000000000',
    ADD COLUMN trail_due_at timestamptz NOT NULL DEFAULT '-infinity';

CREATE OR REPLACE FUNCTION webhook_expire_trail(keep interval) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET plan_cache_mode = force_custom_plan
    AS $$
DECLARE
    batch_rows CONSTANT integer := 5000;
    border CONSTANT uuid := fencepost_uuid7_floor(fencepost_now() - keep);
    after_id uuid;
    upto_id uuid;
BEGIN
    IF keep < interval '1 day' THEN
        RAISE EXCEPTION 'keep at least a day' USING ERRCODE = '22023';
    END IF;
    -- A tenant that moves back here holds this lock while its deliveries rejoin their old trails.
    IF NOT pg_try_advisory_xact_lock(hashtextextended('webhook_expire_trail', 0)) THEN
        RETURN NULL;
    END IF;
    SELECT r.last_trail_id INTO after_id FROM webhook_retention r WHERE r.trail_due_at <= fencepost_now() FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    SELECT b.delivery_id INTO upto_id
      FROM (SELECT a.delivery_id FROM webhook_delivery_attempts a
             WHERE a.delivery_id > after_id AND a.delivery_id < border
             ORDER BY a.delivery_id LIMIT batch_rows) b
     ORDER BY b.delivery_id DESC LIMIT 1;
    IF NOT FOUND THEN
        -- The next pass follows the next one over the events.
        UPDATE webhook_retention r SET last_trail_id = DEFAULT, trail_due_at = r.due_at;
        RETURN NULL;
    END IF;
    DELETE FROM webhook_delivery_attempts a
     WHERE a.delivery_id > after_id AND a.delivery_id <= upto_id
       AND (SELECT true FROM webhook_deliveries d WHERE d.id = a.delivery_id) IS NULL;
    UPDATE webhook_retention SET last_trail_id = upto_id;
    RETURN upto_id;
END $$;
