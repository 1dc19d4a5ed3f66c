-- Written by `make docs`, for reading. To change the schema, add a migration.

-- The position of the current pass over old events, and when the next begins.
CREATE TABLE webhook_retention (
    last_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    due_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
GRANT SELECT ON TABLE webhook_retention TO fencepost_worker;
GRANT UPDATE (last_id, due_at)
    ON TABLE webhook_retention TO fencepost_worker;


-- Deletes a batch of old events with all that belongs to them. One unfinished delivery or undiscarded dead letter keeps its event.
CREATE FUNCTION webhook_expire_events(keep interval, most integer, OUT events integer, OUT deliveries integer, OUT is_over boolean) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
#variable_conflict use_variable
DECLARE
    border CONSTANT timestamptz := fencepost_now() - keep;
    began_behind uuid;
    looked uuid[];
    finished uuid[];
    expired uuid[];
    gone uuid[];
BEGIN
    IF keep < interval '1 day' OR most < 1 THEN
        RAISE EXCEPTION 'keep at least a day, and look at one event or more' USING ERRCODE = '22023';
    END IF;
    events := 0; deliveries := 0; is_over := true;
    SELECT r.last_id INTO began_behind FROM webhook_retention r WHERE r.due_at <= fencepost_now() FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    looked := ARRAY(SELECT e.id FROM webhook_events e
                     WHERE e.id > began_behind AND e.id < fencepost_uuid7_floor(border)
                     ORDER BY e.id LIMIT most);
    is_over := cardinality(looked) < most;
    -- Locked first and looked at again then: somebody may be replaying one. Whoever comes later finds it gone.
    finished := ARRAY(SELECT d.id FROM webhook_deliveries d
                       WHERE d.event_id = ANY (looked) AND d.updated_at < border
                         AND (d.current_state = 'DELIVERED' OR d.discarded_at IS NOT NULL)
                       ORDER BY d.id FOR UPDATE SKIP LOCKED);
    expired := ARRAY(SELECT e.id FROM webhook_events e
                      WHERE e.id = ANY (looked) AND e.created_at < border
                        AND NOT EXISTS (SELECT FROM webhook_outboxes o WHERE o.event_id = e.id)
                        AND NOT EXISTS (SELECT FROM webhook_deliveries d WHERE d.event_id = e.id AND d.id <> ALL (finished)));
    WITH deleted AS (DELETE FROM webhook_deliveries d WHERE d.event_id = ANY (expired) RETURNING d.id)
    SELECT coalesce(array_agg(d.id), '{}') INTO gone FROM deleted d;
    DELETE FROM webhook_responses r WHERE r.delivery_id = ANY (gone);
    DELETE FROM webhook_fenced_writes f WHERE f.delivery_id = ANY (gone);
    DELETE FROM webhook_payloads p WHERE p.event_id = ANY (expired);
    DELETE FROM webhook_idempotency_keys k USING webhook_events e
     WHERE e.id = ANY (expired) AND k.key = e.idempotency_key AND k.event_id = e.id;
    DELETE FROM webhook_tenant_idempotency_keys k USING webhook_events e
     WHERE e.id = ANY (expired) AND k.key = e.idempotency_key AND k.tenant = e.tenant AND k.event_id = e.id;
    DELETE FROM webhook_references r WHERE r.event_id = ANY (expired);
    DELETE FROM webhook_events e WHERE e.id = ANY (expired);
    events := cardinality(expired);
    deliveries := cardinality(gone);
    UPDATE webhook_retention r
       SET last_id = CASE WHEN is_over THEN '00000000-0000-0000-0000-000000000000' ELSE looked[cardinality(looked)] END,
           due_at = fencepost_now() + CASE WHEN is_over THEN interval '1 hour' ELSE interval '0' END;
END $$;
REVOKE ALL ON FUNCTION webhook_expire_events(keep interval, most integer, OUT events integer, OUT deliveries integer, OUT is_over boolean) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_expire_events(keep interval, most integer, OUT events integer, OUT deliveries integer, OUT is_over boolean) TO fencepost_worker;


-- Drops the oldest partition of the trail that no delivery needs, or shrinks one that few need.
CREATE FUNCTION webhook_expire_trail(keep interval) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    SET lock_timeout TO '200ms'
    AS $$
DECLARE
    most_copied CONSTANT integer := 10000;
    part record;
    kept integer;
BEGIN
    IF keep < interval '1 day' THEN
        RAISE EXCEPTION 'keep at least a day' USING ERRCODE = '22023';
    END IF;
    IF NOT pg_try_advisory_xact_lock(hashtextextended('webhook_expire_trail', 0)) THEN
        RETURN NULL;  -- another worker is at it, and what it drops is not there for this one
    END IF;
    FOR part IN
        SELECT c.relname AS name, c.reltuples AS rows, b.born,
               fencepost_uuid7_floor(b.born::timestamp AT TIME ZONE 'UTC') AS low,
               fencepost_uuid7_floor((b.born + 1)::timestamp AT TIME ZONE 'UTC') AS high
          FROM pg_inherits i
          JOIN pg_class c ON c.oid = i.inhrelid
         CROSS JOIN LATERAL (SELECT to_date(right(c.relname, 8), 'YYYYMMDD') AS born) b
         WHERE i.inhparent = 'webhook_delivery_attempts'::regclass
           AND (b.born + 1)::timestamp AT TIME ZONE 'UTC' < fencepost_now() - keep
         ORDER BY b.born
    LOOP
        SELECT count(*) INTO kept
          FROM (SELECT FROM webhook_deliveries d WHERE d.id >= part.low AND d.id < part.high LIMIT most_copied + 1) d;
        IF kept = 0 THEN
            EXECUTE format('DROP TABLE %I', part.name);
            RETURN part.name;
        END IF;
        -- A delivery has a handful of rows: a partition with twenty for each is mostly of deliveries that are gone.
        CONTINUE WHEN kept > most_copied OR part.rows < 20 * kept;
        EXECUTE format('LOCK TABLE %I IN SHARE MODE', part.name);
        EXECUTE format('CREATE TABLE %I (LIKE webhook_delivery_attempts INCLUDING DEFAULTS INCLUDING CONSTRAINTS)', part.name || '_kept');
        EXECUTE format('INSERT INTO %I SELECT a.* FROM webhook_delivery_attempts a
                         WHERE a.delivery_id >= %L AND a.delivery_id < %L
                           AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = a.delivery_id)',
                       part.name || '_kept', part.low, part.high);
        EXECUTE format('DROP TABLE %I', part.name);
        EXECUTE format('ALTER TABLE %I RENAME TO %I', part.name || '_kept', part.name);
        PERFORM webhook_attach_partition(part.name, part.low, part.high);
        EXECUTE format('ANALYZE %I', part.name);
        RETURN part.name;
    END LOOP;
    RETURN NULL;
EXCEPTION WHEN lock_not_available OR deadlock_detected THEN
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_expire_trail(keep interval) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_expire_trail(keep interval) TO fencepost_worker;
