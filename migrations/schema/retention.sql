-- Written by `make docs`, for reading. To change the schema, add a migration.

-- The position of the current pass over old events, and when the next begins.
CREATE TABLE webhook_retention (
    last_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    due_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    is_only_row boolean DEFAULT true NOT NULL,
    last_trail_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    trail_due_at timestamp with time zone DEFAULT '-infinity'::timestamp with time zone NOT NULL,
    CONSTRAINT webhook_retention_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_retention
    ADD CONSTRAINT webhook_retention_pkey PRIMARY KEY (is_only_row);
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


-- Deletes a batch of old trails whose deliveries are gone. Returns the pass's position, or NULL at its end.
CREATE FUNCTION webhook_expire_trail(keep interval) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    SET plan_cache_mode TO 'force_custom_plan'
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
REVOKE ALL ON FUNCTION webhook_expire_trail(keep interval) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_expire_trail(keep interval) TO fencepost_worker;
