-- Written by `make docs`, for reading. To change the schema, add a migration.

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
    CONSTRAINT each_cell_has_its_count CHECK ((cardinality(cells) = cardinality(counts)))
)
WITH (fillfactor='70', autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE webhook_rollups
    ADD CONSTRAINT minutes_are_known CHECK ((minutes = ANY (ARRAY[1, 60]))) NOT VALID;
ALTER TABLE ONLY webhook_rollups
    ADD CONSTRAINT webhook_rollups_pkey PRIMARY KEY (subscription_id, minutes, starts_at);
CREATE INDEX webhook_rollups_hours ON webhook_rollups USING btree (date_bin('01:00:00'::interval, starts_at, '1970-01-01 00:00:00+00'::timestamp with time zone)) WHERE (minutes = 60);
CREATE INDEX webhook_rollups_minutes ON webhook_rollups USING btree (starts_at) WHERE (minutes = 1);
CREATE TRIGGER webhook_rollups_keep_totals AFTER DELETE ON webhook_rollups FOR EACH ROW WHEN (((old.minutes = 60) AND (old.subscription_id = '00000000-0000-0000-0000-000000000000'::uuid))) EXECUTE FUNCTION webhook_keep_totals();
CREATE TRIGGER webhook_rollups_reopen AFTER INSERT OR UPDATE ON webhook_rollups FOR EACH ROW WHEN (((new.subscription_id = '00000000-0000-0000-0000-000000000000'::uuid) AND (new.minutes = 1))) EXECUTE FUNCTION webhook_reopen_half_hour();
GRANT SELECT,INSERT,DELETE ON TABLE webhook_rollups TO fencepost_worker;
GRANT SELECT ON TABLE webhook_rollups TO fencepost_dashboard;
GRANT UPDATE (received, attempts, ended, retries, delivered, first_delivered, failed, lease_expiries, dead, replayed, discarded, fenced, cells, counts)
    ON TABLE webhook_rollups TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_rollups AS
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
     JOIN public_fencepost_tenant.webhook_subscriptions s ON (((s.id = r.subscription_id) AND ((s.tenant_since IS NULL) OR (r.starts_at >= s.tenant_since)))));
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_rollups TO fencepost_tenant;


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
    counts bigint[] NOT NULL
)
WITH (fillfactor='70', autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE webhook_rollup_sums
    ADD CONSTRAINT lengths_are_known CHECK ((minutes = ANY (ARRAY[30, 1440, 10080, 40320]))) NOT VALID;
ALTER TABLE ONLY webhook_rollup_sums
    ADD CONSTRAINT webhook_rollup_sums_pkey PRIMARY KEY (subscription_id, minutes, starts_at);
GRANT SELECT,INSERT,DELETE ON TABLE webhook_rollup_sums TO fencepost_worker;
GRANT SELECT ON TABLE webhook_rollup_sums TO fencepost_dashboard;
GRANT UPDATE (received, attempts, ended, retries, delivered, first_delivered, failed, lease_expiries, dead, replayed, discarded, fenced, cells, counts)
    ON TABLE webhook_rollup_sums TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_rollup_sums AS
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
     JOIN public_fencepost_tenant.webhook_subscriptions s ON (((s.id = r.subscription_id) AND ((s.tenant_since IS NULL) OR (r.starts_at >= s.tenant_since)))));
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_rollup_sums TO fencepost_tenant;


-- Has a half hour summed again, and those after it, when one of its minutes changes.
CREATE FUNCTION webhook_reopen_half_hour() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    UPDATE webhook_rollup_progress SET halves_upto = date_bin('30 minutes', NEW.starts_at, 'epoch') WHERE halves_upto > NEW.starts_at;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_reopen_half_hour() FROM PUBLIC;


-- How far the trail has been counted.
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
    CONSTRAINT webhook_rollup_progress_is_only_row_check CHECK (is_only_row)
)
WITH (fillfactor='10');
ALTER TABLE ONLY webhook_rollup_progress
    ADD CONSTRAINT webhook_rollup_progress_pkey PRIMARY KEY (is_only_row);
GRANT SELECT ON TABLE webhook_rollup_progress TO fencepost_worker;
GRANT SELECT ON TABLE webhook_rollup_progress TO fencepost_dashboard;
GRANT UPDATE (upto, pending, begun_at, ran_at, as_of, folded_upto, summed_upto, halves_upto, summing, summed_id)
    ON TABLE webhook_rollup_progress TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_rollup_progress AS
 SELECT as_of,
    begun_at,
    summed_upto
   FROM webhook_rollup_progress;
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_rollup_progress TO fencepost_tenant;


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
GRANT SELECT ON TABLE webhook_forgotten_figures TO fencepost_worker;
GRANT SELECT ON TABLE webhook_forgotten_figures TO fencepost_dashboard;


-- Adds deleted rollups to those totals.
CREATE FUNCTION webhook_keep_totals() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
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
REVOKE ALL ON FUNCTION webhook_keep_totals() FROM PUBLIC;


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
GRANT SELECT,INSERT,DELETE ON TABLE webhook_dead_groups TO fencepost_worker;
GRANT SELECT ON TABLE webhook_dead_groups TO fencepost_dashboard;
GRANT UPDATE (count, first_at, last_at)
    ON TABLE webhook_dead_groups TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_dead_groups AS
 SELECT subscription_id,
    error,
    status,
    count,
    first_at,
    last_at
   FROM webhook_dead_groups
  WHERE ((subscription_id IN ( SELECT webhook_subscriptions.id
           FROM public_fencepost_tenant.webhook_subscriptions)) AND (NOT (EXISTS ( SELECT
           FROM public_fencepost_tenant.webhook_subscriptions
          WHERE (webhook_subscriptions.tenant_since IS NOT NULL)))));
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_dead_groups TO fencepost_tenant;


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
GRANT SELECT ON TABLE webhook_dead_groups_counted TO fencepost_worker;
GRANT SELECT ON TABLE webhook_dead_groups_counted TO fencepost_dashboard;
GRANT UPDATE (as_of, due_at)
    ON TABLE webhook_dead_groups_counted TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_dead_groups_counted AS
 SELECT as_of
   FROM webhook_dead_groups_counted;
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_dead_groups_counted TO fencepost_tenant;
