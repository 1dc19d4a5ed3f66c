-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The positions of the passes over old events and over orphaned trails, and when the next ones begin.
--   keep          the retention period of the latest batch
--   passed_id     where the last pass over events ended
--   full_due_at   when a pass next rereads what earlier ones have kept
--   kept_rows     how much this pass has kept so far; NULL unless it is a full one
--   range_ends    the last ids of the ranges of events that workers delete side by side, in order
--   later_starts  the ids after which the ranges begin, but for the first, which has last_id, and then that of the rest
CREATE TABLE webhook_retention (
    last_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    due_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    is_only_row boolean DEFAULT true NOT NULL,
    last_trail_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    trail_due_at timestamp with time zone DEFAULT '-infinity'::timestamp with time zone NOT NULL,
    keep interval,
    passed_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    kept_rows bigint DEFAULT 0,
    full_due_at timestamp with time zone DEFAULT '-infinity'::timestamp with time zone NOT NULL,
    trail_kept_rows bigint DEFAULT 0,
    trail_full_due_at timestamp with time zone DEFAULT '-infinity'::timestamp with time zone NOT NULL,
    range_ends uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    later_starts uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    CONSTRAINT webhook_retention_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_retention
    ADD CONSTRAINT webhook_retention_pkey PRIMARY KEY (is_only_row);


-- Locks the first free range of old events. If there is no range, it locks the rest, which has no end.
-- after_id is NULL if it got none.
CREATE FUNCTION webhook_lock_old_range(choices integer, OUT after_id uuid, OUT range_end uuid) RETURNS record
    LANGUAGE plpgsql
    AS $$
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


-- Records how far a batch got, and cuts new ranges from the rest. Returns whether the pass is over.
-- reached is NULL if the batch's range has no more old events. This is the only part of a batch that runs one at a time.
CREATE FUNCTION webhook_advance_retention(keep interval, moment timestamp with time zone, most integer, range_end uuid, reached uuid, kept_rows bigint, first_orphan uuid) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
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


-- Whether a delivery is finished, and has not changed since the border.
CREATE FUNCTION webhook_is_expired(state text, discarded_at timestamp with time zone, updated_at timestamp with time zone, border timestamp with time zone) RETURNS boolean
    LANGUAGE sql IMMUTABLE
    AS $$ SELECT updated_at < border AND (state = 'DELIVERED' OR discarded_at IS NOT NULL) $$;


-- Lists the next old events until their work reaches the budget. A row counts as one, and so do 2,000 bytes.
CREATE FUNCTION webhook_weigh_old_events(after_id uuid, border timestamp with time zone, most integer, budget bigint) RETURNS TABLE(id uuid, is_expired boolean, work bigint)
    LANGUAGE sql STABLE
    AS $$
WITH RECURSIVE walk(id, is_expired, work, total, number) AS (
    SELECT after_id, false, 0::bigint, 0::bigint, 0
    UNION ALL
    SELECT e.id, x.is_expired, c.work, w.total + c.work, w.number + 1
      FROM walk w
     CROSS JOIN LATERAL (
           SELECT e.id, e.created_at, e.payload_bytes FROM webhook_events e
            WHERE e.id > w.id AND e.id < (SELECT fencepost_uuid7_floor(border))
            ORDER BY e.id LIMIT 1) e
     CROSS JOIN LATERAL (
           SELECT count(*) AS deliveries, coalesce(sum(d.seq), 0) AS trail_rows,
                  bool_and(webhook_is_expired(d.current_state, d.discarded_at, d.updated_at, border)) AS are_expired
             FROM webhook_deliveries d WHERE d.event_id = e.id) d
     CROSS JOIN LATERAL (SELECT e.created_at < border AND d.are_expired IS NOT FALSE AS is_expired) x
     CROSS JOIN LATERAL (
           SELECT 1 + d.deliveries + CASE WHEN NOT x.is_expired THEN 0 ELSE
                      d.trail_rows + e.payload_bytes / 2000
                      + (SELECT count(*) FROM webhook_filtered f WHERE f.event_id = e.id)
                      + (SELECT coalesce(sum(1 + octet_length(b.sealed) / 2000), 0)
                           FROM webhook_bodies b WHERE b.event_id = e.id) END AS work
           OFFSET 0) c
     WHERE w.number < most AND w.total < budget
)
SELECT w.id, w.is_expired, w.work FROM walk w WHERE w.number > 0
$$;


-- The copies of indexes that a concurrent rebuild is making, or has left when it was interrupted.
CREATE VIEW webhook_unfinished_indexes AS
 SELECT x.indexrelid AS index_id,
    x.indrelid AS table_id
   FROM ((pg_index x
     JOIN pg_class i ON ((i.oid = x.indexrelid)))
     JOIN pg_namespace n ON ((n.oid = i.relnamespace)))
  WHERE ((NOT x.indisvalid) AND (i.relname ~ '^webhook_.*_cc(new|old)[0-9]*$'::text) AND (n.nspname = "current_schema"()) AND (i.relowner = ( SELECT v.relowner
           FROM pg_class v
          WHERE ((v.relnamespace = n.oid) AND (v.relname = 'fencepost_schema_version'::name)))));


-- Drops one such copy, which a worker may make but does not own. Returns whether there was one.
CREATE FUNCTION webhook_drop_unfinished_index() RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET lock_timeout TO '2s'
    AS $$
DECLARE
    unfinished record;
BEGIN
    SELECT * INTO unfinished FROM webhook_unfinished_indexes LIMIT 1;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    -- Waiting for a rebuild that is still running could deadlock with it.
    IF EXISTS (SELECT FROM pg_stat_progress_create_index p WHERE p.datname = current_database()) THEN
        RAISE lock_not_available USING MESSAGE = 'an index is being built';
    END IF;
    -- This lock blocks no query, and autovacuum gives way to it.
    EXECUTE format('LOCK %s IN SHARE UPDATE EXCLUSIVE MODE', unfinished.table_id::regclass);
    SET LOCAL lock_timeout = '100ms';
    IF EXISTS (SELECT FROM webhook_unfinished_indexes u WHERE u.index_id = unfinished.index_id) THEN
        EXECUTE format('DROP INDEX %s', unfinished.index_id::regclass);
    END IF;
    RETURN true;
END $$;


-- Deletes a batch of old events with all that belongs to them. One unfinished delivery or undiscarded dead letter keeps its event.
CREATE FUNCTION webhook_expire_events(keep interval, most integer, OUT events integer, OUT deliveries integer, OUT is_over boolean) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_mergejoin TO 'off'
    SET enable_hashjoin TO 'off'
    SET jit TO 'off'
    SET lock_timeout TO '500ms'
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


-- Deletes a batch of old trails whose deliveries are gone. Returns the pass's position, or NULL at its end.
CREATE FUNCTION webhook_expire_trail(keep interval, most integer) RETURNS text
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'off'
    SET enable_mergejoin TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_sort TO 'off'
    SET jit TO 'off'
    SET lock_timeout TO '500ms'
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    border CONSTANT uuid := fencepost_uuid7_floor(moment - keep);
    pass webhook_retention;
    looked uuid[];
    orphans uuid[];
    kept bigint;
    next_id uuid;
BEGIN
    IF keep < interval '1 day' OR most < 1 THEN
        RAISE EXCEPTION 'keep at least a day, and look at one row or more' USING ERRCODE = '22023';
    END IF;
    -- A tenant that moves back here holds this lock while its deliveries rejoin their old trails.
    IF NOT pg_try_advisory_xact_lock(hashtextextended('webhook_expire_trail', 0)) THEN
        RETURN NULL;
    END IF;
    SELECT * INTO pass FROM webhook_retention r WHERE r.trail_due_at <= moment FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN NULL;
    END IF;
    SELECT array_agg(t.id ORDER BY t.id DESC), array_agg(t.id) FILTER (WHERE t.is_orphan),
           coalesce(sum(t.length) FILTER (WHERE NOT t.is_orphan), 0)
      INTO looked, orphans, kept
      FROM (SELECT b.id, count(*) AS length, (SELECT true FROM webhook_deliveries d WHERE d.id = b.id) IS NULL AS is_orphan
              FROM (SELECT a.delivery_id AS id FROM webhook_delivery_attempts a
                     WHERE a.delivery_id >= pass.last_trail_id AND a.delivery_id < border
                     ORDER BY a.delivery_id LIMIT most) b
             GROUP BY b.id) t;
    IF looked IS NULL THEN
        -- The more a full pass had to keep, the later the next one rereads it.
        IF pass.trail_kept_rows IS NOT NULL THEN
            pass.trail_full_due_at := moment + least(1 + pass.trail_kept_rows / 50000, 24) * interval '1 hour';
        END IF;
        UPDATE webhook_retention
           SET last_trail_id = DEFAULT, trail_kept_rows = 0,
               trail_due_at = pass.trail_full_due_at, trail_full_due_at = pass.trail_full_due_at;
        RETURN NULL;
    END IF;

    -- A locked row waits for the next pass. So does the trail of a locked response, since only it leads there.
    WITH locked AS MATERIALIZED (
        SELECT r.delivery_id, r.attempt FROM webhook_responses r WHERE r.delivery_id = ANY (orphans) FOR UPDATE SKIP LOCKED)
    DELETE FROM webhook_responses r USING locked l WHERE r.delivery_id = ANY (ARRAY[l.delivery_id]) AND r.attempt = l.attempt;
    orphans := ARRAY(SELECT o.id FROM unnest(orphans) AS o(id)
                      WHERE (SELECT true FROM webhook_responses r WHERE r.delivery_id = o.id LIMIT 1) IS NULL);
    WITH locked AS MATERIALIZED (
        SELECT a.delivery_id, a.seq
          FROM unnest(orphans) AS o(id) JOIN webhook_delivery_attempts a ON a.delivery_id = ANY (ARRAY[o.id])
           FOR UPDATE OF a SKIP LOCKED)
    DELETE FROM webhook_delivery_attempts a USING locked l WHERE a.delivery_id = ANY (ARRAY[l.delivery_id]) AND a.seq = l.seq;

    next_id := coalesce((SELECT a.delivery_id FROM webhook_delivery_attempts a
                          WHERE a.delivery_id > looked[1] ORDER BY a.delivery_id LIMIT 1), border);
    UPDATE webhook_retention r SET last_trail_id = next_id, trail_kept_rows = r.trail_kept_rows + kept;
    RETURN next_id;
END $$;
