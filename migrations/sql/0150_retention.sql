ALTER TABLE webhook_retention
    ADD COLUMN range_ends uuid[] NOT NULL DEFAULT '{}',
    ADD COLUMN later_starts uuid[] NOT NULL DEFAULT '{}';

ALTER FUNCTION webhook_expire_trail SET lock_timeout = '500ms';

CREATE FUNCTION webhook_lock_old_range(choices integer, OUT after_id uuid, OUT range_end uuid)
LANGUAGE plpgsql AS $$
DECLARE
    prefix CONSTANT text := 'webhook_expire_events ' || current_schema();
    ends CONSTANT uuid[] := (SELECT r.range_ends[:choices] FROM webhook_retention r);
BEGIN
    SELECT e.id INTO range_end FROM unnest(ends) AS e(id)
     WHERE pg_try_advisory_xact_lock(hashtextextended(prefix || e.id, 0)) LIMIT 1;
    IF NOT FOUND THEN
        -- Waiting for the first range, this worker takes over at once if its holder fails.
        range_end := ends[1];
        PERFORM pg_advisory_xact_lock(hashtextextended(concat(prefix, range_end), 0));
    END IF;
    -- Look again, because the previous holder may have advanced or finished the range.
    SELECT CASE WHEN r.range_ends = '{}' AND range_end IS NULL THEN r.last_id
                ELSE (r.last_id || r.later_starts)[array_position(r.range_ends, range_end)] END
      INTO after_id
      FROM webhook_retention r WHERE r.due_at <= fencepost_now();
EXCEPTION WHEN lock_not_available THEN
    after_id := NULL;
END $$;

CREATE FUNCTION webhook_advance_retention(keep interval, moment timestamptz, most integer, range_end uuid, reached uuid,
                                          kept_rows bigint, first_orphan uuid) RETURNS boolean
LANGUAGE plpgsql AS $$
#variable_conflict use_variable
DECLARE
    most_ranges CONSTANT integer := 16;
    border_id CONSTANT uuid := fencepost_uuid7_floor(moment - keep);
    pass webhook_retention;
    starts uuid[];
    ends uuid[];
    place integer;
    cut uuid;
BEGIN
    SELECT * INTO pass FROM webhook_retention FOR UPDATE;
    kept_rows := pass.kept_rows + kept_rows;
    IF first_orphan IS NOT NULL AND pass.trail_due_at > moment THEN
        UPDATE webhook_retention SET last_trail_id = first_orphan, trail_due_at = moment, trail_kept_rows = NULL;
    ELSIF first_orphan IS NOT NULL THEN
        UPDATE webhook_retention r SET last_trail_id = least(r.last_trail_id, first_orphan);
    END IF;

    IF range_end IS NULL AND reached IS NULL THEN
        -- The more a full pass had to keep, the later the next one rereads it. The passes between begin where this ends.
        IF kept_rows IS NOT NULL THEN
            pass.full_due_at := moment + least(kept_rows / 10000, 24) * interval '1 hour';
        END IF;
        UPDATE webhook_retention
           SET keep = keep, last_id = DEFAULT, kept_rows = 0, passed_id = border_id,
               due_at = moment + interval '1 hour', full_due_at = pass.full_due_at;
        UPDATE webhook_retention r SET last_id = r.passed_id, kept_rows = NULL WHERE r.full_due_at > r.due_at;
        RETURN true;
    END IF;

    starts := pass.last_id || pass.later_starts;
    ends := pass.range_ends;
    place := coalesce(array_position(ends, range_end), 1);
    IF reached IS NULL OR reached = range_end THEN
        starts := starts[:place - 1] || starts[place + 1:];
        ends := ends[:place - 1] || ends[place + 1:];
    ELSE
        starts[place] := reached;
    END IF;
    -- Only whole batches are cut from the rest. Otherwise the pass would never end, as more events grow old.
    WHILE cardinality(ends) < most_ranges LOOP
        SELECT e.id INTO cut FROM webhook_events e
         WHERE e.id > starts[cardinality(starts)] AND e.id < border_id
         ORDER BY e.id OFFSET most - 1 LIMIT 1;
        EXIT WHEN NOT FOUND;
        ends := ends || cut;
        starts := starts || cut;
    END LOOP;
    UPDATE webhook_retention
       SET keep = keep, kept_rows = kept_rows, last_id = starts[1], later_starts = starts[2:], range_ends = ends;
    RETURN false;
EXCEPTION WHEN lock_not_available THEN
    -- The batch's deletions stand, and the next batch passes over what is left of its range.
    RETURN false;
END $$;

-- Workers call this outside a transaction, so one that freezes holds no lock.
-- The planner's settings also reach the triggers and foreign keys that fire for each row. With them, every table is
-- read by its key, whatever the statistics say, and nothing is planned twice. Joins say "= ANY (ARRAY[x])" for
-- the same reason: with "= x", a table that was empty at its last ANALYZE may be read whole, in the order of its index.
CREATE OR REPLACE FUNCTION webhook_expire_events(keep interval, most integer,
                                                 OUT events integer, OUT deliveries integer, OUT is_over boolean)
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan
    SET enable_seqscan = off SET enable_bitmapscan = off SET enable_mergejoin = off SET enable_hashjoin = off
    SET jit = off SET lock_timeout = '500ms'
    AS $$
#variable_conflict use_variable
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    border CONSTANT timestamptz := moment - keep;
    budget CONSTANT bigint := 20::bigint * most;
    taken record;
    looked uuid[];
    expired uuid[];
    locked uuid[];
    gone uuid[];
    kept_rows bigint;
    is_oversized boolean;
    is_through boolean;
BEGIN
    IF keep < interval '1 day' OR most < 1 THEN
        RAISE EXCEPTION 'keep at least a day, and look at one event or more' USING ERRCODE = '22023';
    END IF;
    events := 0; deliveries := 0;
    is_over := NOT EXISTS (SELECT FROM webhook_retention r WHERE r.due_at <= moment);
    IF is_over THEN
        RETURN;
    END IF;
    -- A batch of one event has no choice but the first range. So if it fails, its caller knows on which event.
    SELECT * INTO taken FROM webhook_lock_old_range(choices => most);
    IF taken.after_id IS NULL THEN
        RETURN;
    END IF;
    SELECT array_agg(w.id ORDER BY w.id DESC), array_agg(w.id) FILTER (WHERE w.is_expired),
           coalesce(sum(w.work) FILTER (WHERE NOT w.is_expired), 0), bool_or(w.is_expired AND w.work > budget),
           count(*) < most AND coalesce(sum(w.work), 0) < budget
      INTO looked, expired, kept_rows, is_oversized, is_through
      FROM webhook_weigh_old_events(taken.after_id, border, most, budget) w
     WHERE (w.id > taken.range_end) IS NOT TRUE;

    -- Lock, then look again: somebody may be replaying a delivery, or backfilling the event. Whoever comes later finds it gone.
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
    IF NOT is_oversized THEN
        DELETE FROM webhook_delivery_attempts a WHERE a.delivery_id = ANY (gone);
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

    is_over := webhook_advance_retention(
        keep, moment, most, taken.range_end, reached => CASE WHEN NOT is_through THEN looked[1] END,
        kept_rows => kept_rows, first_orphan => CASE WHEN is_oversized THEN gone[1] END);
END $$;
