-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Counts and duration histograms of each subscription, by minute and later by hour. The nil UUID stands for all.
CREATE TABLE webhook_rollups (
    subscription_id uuid NOT NULL,
    minutes smallint NOT NULL,
    starts_at timestamp with time zone NOT NULL,
    received integer NOT NULL,
    attempts integer NOT NULL,
    ended integer NOT NULL,
    retries integer NOT NULL,
    delivered integer NOT NULL,
    first_delivered integer NOT NULL,
    failed integer NOT NULL,
    lease_expiries integer NOT NULL,
    dead integer NOT NULL,
    replayed integer NOT NULL,
    discarded integer NOT NULL,
    fenced integer NOT NULL,
    cells integer[] NOT NULL,
    counts integer[] NOT NULL,
    CONSTRAINT each_cell_has_its_count CHECK ((cardinality(cells) = cardinality(counts))),
    CONSTRAINT minutes_are_known CHECK ((minutes = ANY (ARRAY[1, 60])))
)
WITH (fillfactor='70', autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE ONLY webhook_rollups
    ADD CONSTRAINT webhook_rollups_pkey PRIMARY KEY (subscription_id, minutes, starts_at);
CREATE INDEX webhook_rollups_hours ON webhook_rollups USING btree (date_bin('01:00:00'::interval, starts_at, '1970-01-01 00:00:00+00'::timestamp with time zone)) WHERE (minutes = 60);
CREATE INDEX webhook_rollups_minutes ON webhook_rollups USING btree (starts_at) WHERE (minutes = 1);
CREATE TRIGGER webhook_rollups_keep_totals AFTER DELETE ON webhook_rollups FOR EACH ROW WHEN (((old.minutes = 60) AND (old.subscription_id = '00000000-0000-0000-0000-000000000000'::uuid))) EXECUTE FUNCTION webhook_keep_totals();
CREATE TRIGGER webhook_rollups_reopen AFTER INSERT OR UPDATE ON webhook_rollups FOR EACH ROW WHEN (((new.subscription_id = '00000000-0000-0000-0000-000000000000'::uuid) AND (new.minutes = 1))) EXECUTE FUNCTION webhook_reopen_half_hour();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_rollups AS
 SELECT r.subscription_id,
    r.minutes,
    r.starts_at,
    r.received,
    r.attempts,
    r.ended,
    r.retries,
    r.delivered,
    r.first_delivered,
    r.failed,
    r.lease_expiries,
    r.dead,
    r.replayed,
    r.discarded,
    r.fenced,
    r.cells,
    r.counts
   FROM (webhook_rollups r
     JOIN @views@.webhook_subscriptions s ON (((s.id = r.subscription_id) AND ((s.tenant_since IS NULL) OR (r.starts_at >= s.tenant_since)))));


-- The same by day, week and four weeks, so that any period takes a few dozen rows. For all together, also the last day's half hours.
CREATE TABLE webhook_rollup_sums (
    subscription_id uuid NOT NULL,
    minutes integer NOT NULL,
    starts_at timestamp with time zone NOT NULL,
    received bigint NOT NULL,
    attempts bigint NOT NULL,
    ended bigint NOT NULL,
    retries bigint NOT NULL,
    delivered bigint NOT NULL,
    first_delivered bigint NOT NULL,
    failed bigint NOT NULL,
    lease_expiries bigint NOT NULL,
    dead bigint NOT NULL,
    replayed bigint NOT NULL,
    discarded bigint NOT NULL,
    fenced bigint NOT NULL,
    cells integer[] NOT NULL,
    counts bigint[] NOT NULL,
    CONSTRAINT lengths_are_known CHECK ((minutes = ANY (ARRAY[30, 1440, 10080, 40320])))
)
WITH (fillfactor='70', autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE ONLY webhook_rollup_sums
    ADD CONSTRAINT webhook_rollup_sums_pkey PRIMARY KEY (subscription_id, minutes, starts_at);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_rollup_sums AS
 SELECT r.subscription_id,
    r.minutes,
    r.starts_at,
    r.received,
    r.attempts,
    r.ended,
    r.retries,
    r.delivered,
    r.first_delivered,
    r.failed,
    r.lease_expiries,
    r.dead,
    r.replayed,
    r.discarded,
    r.fenced,
    r.cells,
    r.counts
   FROM (webhook_rollup_sums r
     JOIN @views@.webhook_subscriptions s ON (((s.id = r.subscription_id) AND ((s.tenant_since IS NULL) OR (r.starts_at >= s.tenant_since)))));


-- Has a half hour summed again, and those after it, when one of its minutes changes.
CREATE FUNCTION webhook_reopen_half_hour() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    UPDATE webhook_rollup_progress SET halves_upto = date_bin('30 minutes', NEW.starts_at, 'epoch') WHERE halves_upto > NEW.starts_at;
    RETURN NULL;
END $$;


-- How far the trail has been counted.
--   expired_upto    earlier hours of statistics were deleted
--   outcomes_since  earlier deliveries were no longer all there when webhook_outcomes was first filled
--   outcomes_upto   like upto and pending, for webhook_outcomes, which is behind only after an upgrade
CREATE TABLE webhook_rollup_progress (
    is_only_row boolean DEFAULT true NOT NULL,
    upto bigint DEFAULT ((pg_snapshot_xmax(pg_current_snapshot()))::text)::bigint NOT NULL,
    pending bigint[] DEFAULT '{}'::bigint[] NOT NULL,
    begun_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    ran_at timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    as_of timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    folded_upto timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    summed_upto timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    halves_upto timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    summing timestamp with time zone[],
    summed_id uuid,
    expired_upto timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    outcomes_since timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    outcomes_upto bigint DEFAULT ((pg_snapshot_xmax(pg_current_snapshot()))::text)::bigint NOT NULL,
    outcomes_pending bigint[] DEFAULT '{}'::bigint[] NOT NULL,
    CONSTRAINT webhook_rollup_progress_is_only_row_check CHECK (is_only_row)
)
WITH (fillfactor='10');
ALTER TABLE ONLY webhook_rollup_progress
    ADD CONSTRAINT webhook_rollup_progress_pkey PRIMARY KEY (is_only_row);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_rollup_progress AS
 SELECT as_of,
    begun_at,
    summed_upto,
    expired_upto,
    outcomes_since
   FROM webhook_rollup_progress;


-- Deliveries counted by outcome, at the time of their creation. The nil UUID stands for all, and '' for no tenant.
--   minutes  the length of a slot: a row has ten minutes, a day's hours, a month's days or a year's months (43200), in UTC
--   slots    the numbers of the slots that have counts, from 0 and in order
--   totals   for each of those, how many had arrived, had failed and were open from the row's start to the slot's end
CREATE TABLE webhook_outcomes (
    starts_at timestamp with time zone NOT NULL,
    minutes integer NOT NULL,
    tenant text NOT NULL COLLATE pg_catalog."C",
    subscription_id uuid NOT NULL,
    slots smallint[] NOT NULL,
    totals bigint[] NOT NULL
)
WITH (fillfactor='70', autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE ONLY webhook_outcomes
    ADD CONSTRAINT webhook_outcomes_pkey PRIMARY KEY (minutes, starts_at, tenant, subscription_id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_outcomes AS
 SELECT starts_at,
    minutes,
    tenant,
    subscription_id,
    slots,
    totals
   FROM webhook_outcomes o
  WHERE ((tenant = fencepost_tenant()) AND ( SELECT true
           FROM @views@.webhook_subscriptions s
          WHERE (s.id = o.subscription_id)));


-- Whether deliveries of this type are counted. Tests are not, nor the news of a dead letter, which would add a success.
CREATE FUNCTION fencepost_has_outcome(event_type text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
SELECT left(event_type, 14) <> 'fencepost.test' AND event_type <> 'fencepost.app.delivery.dead_lettered'
$$;


-- Returns a delivery's outcome as of a row of its trail: open, unsent, failed or arrived. It only ever changes in that order.
CREATE FUNCTION webhook_outcome(delivery uuid, upto_seq integer) RETURNS text
    LANGUAGE plpgsql STABLE PARALLEL SAFE
    AS $$
DECLARE
    -- To remove a subscription or to erase a payload is to discard what waits.
    states CONSTANT text[] := ARRAY(
        SELECT CASE WHEN a.detail ->> 'class' IN ('subscription_removed', 'payload_erased') THEN 'DISCARDED' ELSE a.state END
          FROM webhook_delivery_attempts a WHERE a.delivery_id = delivery AND a.seq <= upto_seq ORDER BY a.seq);
BEGIN
    RETURN CASE WHEN 'DELIVERED' = ANY (states) THEN 'arrived'
                WHEN 'DLQ' <> ALL (states) THEN 'open'
                WHEN array_to_string(states, ' ') LIKE ANY ('{%ATTEMPTED%DLQ%, %FAILED DLQ%, %LEASE_EXPIRED DLQ%}') THEN 'failed'
                ELSE 'unsent' END;
END $$;


-- Counts the changes of outcome that these trail rows made. Only a first row, DELIVERED and DLQ can make one.
CREATE FUNCTION webhook_count_outcomes(delivery_ids uuid[], seqs integer[], states text[]) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'on'
    SET enable_nestloop TO 'off'
    SET jit TO 'off'
    AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('webhook_outcomes', 0));
    PERFORM webhook_add_outcomes(ARRAY(
        WITH
        -- What each row does to its delivery's outcome. A success at the first attempt needs no look at its trail.
        moves AS MATERIALIZED (
            SELECT n.id,
                   CASE WHEN n.seq = 1 THEN '{none, open}'
                        WHEN n.seq = 5 AND n.state = 'DELIVERED' THEN '{open, arrived}'
                        ELSE ARRAY[webhook_outcome(n.id, n.seq - 1), webhook_outcome(n.id, n.seq)] END AS move
              FROM (SELECT unnest(delivery_ids) AS id, unnest(seqs) AS seq, unnest(states) AS state) n
        ),
        by_delivery AS (
            SELECT m.id, sum((m.move[2] = 'arrived')::int - (m.move[1] = 'arrived')::int)::int AS arrived,
                   sum((m.move[2] = 'failed')::int - (m.move[1] = 'failed')::int)::int AS failed,
                   sum((m.move[2] = 'open')::int - (m.move[1] = 'open')::int)::int AS open
              FROM moves m
             GROUP BY m.id
        ),
        by_minute AS MATERIALIZED (
            SELECT coalesce(d.tenant, '') AS tenant, d.subscription_id, date_bin('1 minute', d.created_at, 'epoch') AS minute,
                   sum(m.arrived)::int AS arrived, sum(m.failed)::int AS failed, sum(m.open)::int AS open
              FROM by_delivery m
             CROSS JOIN LATERAL (
                   SELECT d.tenant, d.subscription_id, d.created_at FROM webhook_deliveries d
                    WHERE d.id = m.id AND fencepost_has_outcome(d.event_type) OFFSET 0) d
             GROUP BY 1, 2, 3
        ),
        -- A removed tenant's counts do not come back, even once its id is used again.
        kept AS MATERIALIZED (
            SELECT * FROM by_minute m
             WHERE (m.arrived, m.failed, m.open) <> (0, 0, 0)
               AND (SELECT true FROM webhook_tenants t
                     WHERE t.id = m.tenant
                       AND (t.removed_at IS NOT NULL OR t.recreated_at IS NOT NULL AND t.recreated_at > (
                            SELECT s.removed_at FROM webhook_subscriptions s WHERE s.id = m.subscription_id))) IS NULL
        ),
        -- A batch has many subscriptions, but few minutes.
        places AS MATERIALIZED (
            SELECT m.minute, l.starts_at, l.minutes,
                   CASE l.minutes WHEN 43200 THEN extract(month FROM m.minute AT TIME ZONE 'UTC') - 1
                                  ELSE div(extract(epoch FROM m.minute - l.starts_at), 60 * l.minutes) END::smallint AS slot
              FROM (SELECT DISTINCT minute FROM kept) m
             CROSS JOIN LATERAL (
                   VALUES (1, date_bin('10 minutes', m.minute, 'epoch'), (SELECT fencepost_now() - interval '27 hours')),
                          (60, date_trunc('day', m.minute, 'UTC'), (SELECT expired_upto - interval '24 hours' FROM webhook_rollup_progress)),
                          (1440, date_trunc('month', m.minute, 'UTC'), '-infinity'),
                          (43200, date_trunc('year', m.minute, 'UTC'), '-infinity')) AS l(minutes, starts_at, expired_upto)
             WHERE l.starts_at > l.expired_upto
        ),
        by_slot AS (
            SELECT p.starts_at, p.minutes, m.tenant, m.subscription_id, p.slot,
                   sum(m.arrived)::int AS arrived, sum(m.failed)::int AS failed, sum(m.open)::int AS open
              FROM (SELECT * FROM kept
                    UNION ALL
                    SELECT '', '00000000-0000-0000-0000-000000000000', k.minute,
                           sum(k.arrived)::int, sum(k.failed)::int, sum(k.open)::int
                      FROM kept k GROUP BY k.minute) m
              JOIN places p ON p.minute = m.minute
             GROUP BY 2, 1, 3, 4, 5
        ),
        running AS (
            SELECT s.starts_at, s.minutes, s.tenant, s.subscription_id, s.slot,
                   ARRAY[sum(s.arrived) OVER so_far, sum(s.failed) OVER so_far, sum(s.open) OVER so_far] AS totals
              FROM by_slot s
            WINDOW so_far AS (PARTITION BY s.minutes, s.starts_at, s.tenant, s.subscription_id ORDER BY s.slot)
        )
        SELECT (r.starts_at, r.minutes, r.tenant, r.subscription_id,
                array_agg(r.slot ORDER BY r.slot), array_agg(r.totals ORDER BY r.slot))::webhook_outcomes
          FROM running r
         GROUP BY r.minutes, r.starts_at, r.tenant, r.subscription_id));
END $$;


-- Adds rows of counts to the stored ones.
CREATE FUNCTION webhook_add_outcomes(changes webhook_outcomes[]) RETURNS void
    LANGUAGE sql
    SET enable_seqscan TO 'off'
    SET enable_nestloop TO 'on'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    AS $$
SELECT pg_advisory_xact_lock(hashtextextended('webhook_outcomes', 0));
MERGE INTO webhook_outcomes o
USING unnest(changes) n
   ON (o.minutes, o.starts_at, o.tenant, o.subscription_id) = (n.minutes, n.starts_at, n.tenant, n.subscription_id)
 WHEN NOT MATCHED THEN INSERT VALUES (n.starts_at, n.minutes, n.tenant, n.subscription_id, n.slots, n.totals)
 -- Most changes are to the last slot alone.
 WHEN MATCHED AND n.slots = o.slots[cardinality(o.slots):] THEN UPDATE
  SET totals[cardinality(o.slots)][1] = o.totals[cardinality(o.slots)][1] + n.totals[1][1],
      totals[cardinality(o.slots)][2] = o.totals[cardinality(o.slots)][2] + n.totals[1][2],
      totals[cardinality(o.slots)][3] = o.totals[cardinality(o.slots)][3] + n.totals[1][3]
 WHEN MATCHED THEN UPDATE
  SET (slots, totals) = (
      -- The slots before the first change stay as they are.
      SELECT o.slots[:min(k.kept)] || array_agg(s.slot),
             o.totals[:min(k.kept)] || array_agg(ARRAY[coalesce(o.totals[s.old][1], 0) + n.totals[s.new][1],
                                                       coalesce(o.totals[s.old][2], 0) + n.totals[s.new][2],
                                                       coalesce(o.totals[s.old][3], 0) + n.totals[s.new][3]])
        FROM (SELECT width_bucket((n.slots[1] - 1)::smallint, o.slots) AS kept) k
       CROSS JOIN LATERAL (
             SELECT DISTINCT u.slot, width_bucket(u.slot, o.slots) AS old, width_bucket(u.slot, n.slots) AS new
               FROM (SELECT unnest(o.slots[k.kept + 1:] || n.slots) AS slot) u
              ORDER BY 1) s)
$$;


-- Erases a removed tenant's counts, and takes them out of those for all.
CREATE FUNCTION webhook_erase_outcomes() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    gone webhook_outcomes;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('webhook_outcomes', 0));
    FOR gone IN
        WITH RECURSIVE spans AS (
            (SELECT o.minutes, o.starts_at FROM webhook_outcomes o ORDER BY 1, 2 LIMIT 1)
            UNION ALL
            SELECT n.* FROM spans s
             CROSS JOIN LATERAL (SELECT o.minutes, o.starts_at FROM webhook_outcomes o
                                  WHERE (o.minutes, o.starts_at) > (s.minutes, s.starts_at) ORDER BY 1, 2 LIMIT 1) n
        )
        DELETE FROM webhook_outcomes WHERE ctid = ANY (ARRAY(
            SELECT o.ctid FROM spans s
             CROSS JOIN LATERAL (SELECT o.ctid FROM webhook_outcomes o
                                  WHERE (o.minutes, o.starts_at, o.tenant) = (s.minutes, s.starts_at, NEW.id) OFFSET 0) o))
        RETURNING *
    LOOP
        gone.tenant := '';
        gone.subscription_id := '00000000-0000-0000-0000-000000000000';
        gone.totals := ARRAY(SELECT ARRAY[-gone.totals[n][1], -gone.totals[n][2], -gone.totals[n][3]]
                               FROM generate_subscripts(gone.slots, 1) AS n);
        PERFORM webhook_add_outcomes(ARRAY[gone]);
    END LOOP;
    RETURN NULL;
END $$;


-- The totals of expired rollups, so that Prometheus counters never fall.
CREATE TABLE webhook_forgotten_figures (
    is_only_row boolean DEFAULT true NOT NULL,
    received bigint DEFAULT 0 NOT NULL,
    attempts bigint DEFAULT 0 NOT NULL,
    ended bigint DEFAULT 0 NOT NULL,
    retries bigint DEFAULT 0 NOT NULL,
    delivered bigint DEFAULT 0 NOT NULL,
    first_delivered bigint DEFAULT 0 NOT NULL,
    failed bigint DEFAULT 0 NOT NULL,
    lease_expiries bigint DEFAULT 0 NOT NULL,
    dead bigint DEFAULT 0 NOT NULL,
    replayed bigint DEFAULT 0 NOT NULL,
    discarded bigint DEFAULT 0 NOT NULL,
    fenced bigint DEFAULT 0 NOT NULL,
    CONSTRAINT webhook_forgotten_figures_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_forgotten_figures
    ADD CONSTRAINT webhook_forgotten_figures_pkey PRIMARY KEY (is_only_row);


-- Adds deleted rollups to those totals.
CREATE FUNCTION webhook_keep_totals() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    UPDATE webhook_forgotten_figures f
       SET received = f.received + OLD.received, attempts = f.attempts + OLD.attempts, ended = f.ended + OLD.ended,
           retries = f.retries + OLD.retries, delivered = f.delivered + OLD.delivered,
           first_delivered = f.first_delivered + OLD.first_delivered, failed = f.failed + OLD.failed,
           lease_expiries = f.lease_expiries + OLD.lease_expiries, dead = f.dead + OLD.dead,
           replayed = f.replayed + OLD.replayed, discarded = f.discarded + OLD.discarded, fenced = f.fenced + OLD.fenced;
    RETURN NULL;
END $$;


-- Dead letters counted by subscription and cause, so that pages need not count them.
CREATE TABLE webhook_dead_groups (
    subscription_id uuid NOT NULL,
    error text NOT NULL,
    status integer NOT NULL,
    count bigint NOT NULL,
    first_at timestamp with time zone,
    last_at timestamp with time zone,
    CONSTRAINT webhook_dead_groups_count_check CHECK ((count > 0))
);
ALTER TABLE ONLY webhook_dead_groups
    ADD CONSTRAINT webhook_dead_groups_pkey PRIMARY KEY (subscription_id, error, status);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_dead_groups AS
 SELECT subscription_id,
    error,
    status,
    count,
    first_at,
    last_at
   FROM webhook_dead_groups
  WHERE ((subscription_id IN ( SELECT webhook_subscriptions.id
           FROM @views@.webhook_subscriptions)) AND (NOT (EXISTS ( SELECT
           FROM @views@.webhook_subscriptions
          WHERE (webhook_subscriptions.tenant_since IS NOT NULL)))));


-- When they were last counted, and when the next count is due.
CREATE TABLE webhook_dead_groups_counted (
    is_only_row boolean DEFAULT true NOT NULL,
    as_of timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    due_at timestamp with time zone DEFAULT '1970-01-01 00:00:00+00'::timestamp with time zone NOT NULL,
    CONSTRAINT webhook_dead_groups_counted_is_only_row_check CHECK (is_only_row)
)
WITH (fillfactor='10');
ALTER TABLE ONLY webhook_dead_groups_counted
    ADD CONSTRAINT webhook_dead_groups_counted_pkey PRIMARY KEY (is_only_row);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_dead_groups_counted AS
 SELECT as_of
   FROM webhook_dead_groups_counted;
