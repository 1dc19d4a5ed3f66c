CREATE OR REPLACE FUNCTION webhook_expire_events(
    keep interval, most integer, OUT events integer, OUT deliveries integer, OUT is_over boolean) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_mergejoin TO 'off'
    SET enable_hashjoin TO 'off'
    SET jit TO 'off'
    AS $$
#variable_conflict use_variable
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    border CONSTANT timestamptz := moment - keep;
    budget CONSTANT bigint := 20::bigint * most;
    pass webhook_retention;
    looked uuid[];
    expired uuid[];
    locked uuid[];
    gone uuid[];
    kept_rows bigint;
    is_oversized boolean;
BEGIN
    IF keep < interval '1 day' OR most < 1 THEN
        RAISE EXCEPTION 'keep at least a day, and look at one event or more' USING ERRCODE = '22023';
    END IF;
    events := 0; deliveries := 0; is_over := true;
    SELECT * INTO pass FROM webhook_retention r WHERE r.due_at <= moment FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    SELECT array_agg(w.id ORDER BY w.id DESC), array_agg(w.id) FILTER (WHERE w.is_expired),
           coalesce(sum(w.work) FILTER (WHERE NOT w.is_expired), 0), bool_or(w.is_expired AND w.work > budget),
           count(*) < most AND coalesce(sum(w.work), 0) < budget
      INTO looked, expired, kept_rows, is_oversized, is_over
      FROM webhook_weigh_old_events(pass.last_id, border, most, budget) w;

    -- Lock, then look again: somebody may be replaying a delivery. A replay that comes later finds it gone.
    expired := ARRAY(SELECT e.id FROM webhook_events e WHERE e.id = ANY (expired) FOR UPDATE SKIP LOCKED);
    locked := ARRAY(SELECT d.id FROM webhook_deliveries d
                     WHERE d.event_id = ANY (expired)
                       AND webhook_is_expired(d.current_state, d.discarded_at, d.updated_at, border)
                       FOR UPDATE SKIP LOCKED);
    expired := ARRAY(SELECT unnest(expired)
                     EXCEPT SELECT o.event_id FROM webhook_tenant_outbox o WHERE o.event_id = ANY (expired)
                     EXCEPT SELECT d.event_id FROM webhook_deliveries d
                             WHERE d.event_id = ANY (expired) AND d.id NOT IN (SELECT unnest(locked))
                     ORDER BY 1);

    -- An event that alone exceeds the budget loses its transformed bodies in earlier batches, and its trails in later
    -- ones. Its deliveries go together with it, or a backfill would take the missing ones for never sent.
    IF is_oversized THEN
        DELETE FROM webhook_bodies b
         WHERE b.delivery_id = ANY (ARRAY(
               SELECT s.delivery_id
                 FROM (SELECT b.delivery_id,
                              sum(1 + octet_length(b.sealed) / 2000)
                                  OVER (ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS work_before
                         FROM webhook_bodies b WHERE b.event_id = ANY (expired) LIMIT budget) s
                WHERE coalesce(s.work_before, 0) < budget));
        IF FOUND THEN
            RETURN;
        END IF;
    END IF;

    WITH deleted AS (DELETE FROM webhook_deliveries d WHERE d.event_id = ANY (expired) RETURNING d.id)
    SELECT coalesce(array_agg(d.id ORDER BY d.id), '{}') INTO gone FROM deleted d;
    IF is_oversized AND gone <> '{}' THEN
        IF pass.trail_due_at > moment THEN
            UPDATE webhook_retention SET last_trail_id = gone[1], trail_due_at = moment, trail_kept_rows = NULL;
        ELSE
            UPDATE webhook_retention r SET last_trail_id = least(r.last_trail_id, gone[1]);
        END IF;
    ELSE
        -- A join, because "= ANY (gone)" would search every partition of a partitioned trail.
        DELETE FROM webhook_delivery_attempts a USING unnest(gone) AS g(id) WHERE a.delivery_id = ANY (ARRAY[g.id]);
        DELETE FROM webhook_responses r WHERE r.delivery_id = ANY (gone);
    END IF;
    DELETE FROM webhook_fenced_writes f WHERE f.delivery_id = ANY (gone);
    DELETE FROM webhook_payloads p WHERE p.event_id = ANY (expired);
    DELETE FROM webhook_references r WHERE r.event_id = ANY (expired);
    WITH deleted AS (DELETE FROM webhook_events e WHERE e.id = ANY (expired) RETURNING e.id, e.tenant, e.idempotency_key)
    DELETE FROM webhook_idempotency_keys k USING deleted e
     WHERE k.key = ANY (ARRAY[e.idempotency_key]) AND k.tenant = ANY (ARRAY[coalesce(e.tenant, '')]) AND k.event_id = e.id;
    events := cardinality(expired);
    deliveries := cardinality(gone);

    kept_rows := pass.kept_rows + kept_rows;
    IF NOT is_over THEN
        UPDATE webhook_retention SET keep = keep, last_id = looked[1], kept_rows = kept_rows;
        RETURN;
    END IF;
    -- The more a full pass had to keep, the later the next one rereads it. The passes between begin where this ends.
    IF kept_rows IS NOT NULL THEN
        pass.full_due_at := moment + least(kept_rows / 10000, 24) * interval '1 hour';
    END IF;
    UPDATE webhook_retention
       SET keep = keep, last_id = DEFAULT, kept_rows = 0, passed_id = fencepost_uuid7_floor(border),
           due_at = moment + interval '1 hour', full_due_at = pass.full_due_at;
    UPDATE webhook_retention r SET last_id = r.passed_id, kept_rows = NULL WHERE r.full_due_at > r.due_at;
END $$;
