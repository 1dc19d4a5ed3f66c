-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Bulk replays and backfills. The filter and the snapshot fix which deliveries a draft covers.
CREATE TABLE webhook_replays (
    id uuid NOT NULL,
    state text DEFAULT 'DRAFT'::text NOT NULL,
    filter jsonb NOT NULL,
    snapshot pg_snapshot NOT NULL,
    reason text,
    rate_per_second double precision,
    matched bigint NOT NULL,
    eligible bigint NOT NULL,
    requeued bigint DEFAULT 0 NOT NULL,
    skipped bigint DEFAULT 0 NOT NULL,
    last_id uuid,
    failure text,
    created_by text NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    expires_at timestamp with time zone NOT NULL,
    started_by text,
    started_at timestamp with time zone,
    next_batch_at timestamp with time zone,
    finished_at timestamp with time zone,
    is_newest_first boolean DEFAULT false NOT NULL,
    not_eligible jsonb DEFAULT '{}'::jsonb NOT NULL,
    already_delivered bigint DEFAULT 0 NOT NULL,
    delivered bigint DEFAULT 0 NOT NULL,
    failed bigint DEFAULT 0 NOT NULL,
    passed_on bigint DEFAULT 0 NOT NULL,
    first_failures uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    paused_reason text,
    tenant text COLLATE pg_catalog."C",
    sending bigint DEFAULT 0 NOT NULL,
    paused_parts integer DEFAULT 0 NOT NULL,
    waits_for text,
    seconds_left double precision,
    CONSTRAINT webhook_replays_rate_per_second_check CHECK ((rate_per_second > (0)::double precision)),
    CONSTRAINT webhook_replays_state_check CHECK ((state = ANY (ARRAY['DRAFT'::text, 'RUNNING'::text, 'PAUSED'::text, 'CANCELLED'::text, 'DONE'::text, 'FAILED'::text])))
);
ALTER TABLE ONLY webhook_replays
    ADD CONSTRAINT webhook_replays_pkey PRIMARY KEY (id);
CREATE INDEX webhook_replays_due ON webhook_replays USING btree (id) WHERE (next_batch_at IS NOT NULL);
CREATE INDEX webhook_replays_of_tenant ON webhook_replays USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_replays_running ON webhook_replays USING btree (id) WHERE (state = 'RUNNING'::text);
CREATE TRIGGER webhook_replays_follow AFTER UPDATE OF state ON webhook_replays FOR EACH ROW WHEN ((((new.state <> old.state) OR (new.paused_reason IS DISTINCT FROM old.paused_reason)) AND (new.state <> 'DONE'::text))) EXECUTE FUNCTION webhook_follow_replay();
CREATE TRIGGER webhook_replays_tenant BEFORE INSERT ON webhook_replays FOR EACH ROW EXECUTE FUNCTION webhook_name_tenant();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_replays AS
 SELECT id,
    state,
    filter,
    snapshot,
    reason,
    rate_per_second,
    matched,
    eligible,
    requeued,
    skipped,
    last_id,
    failure,
    created_by,
    created_at,
    expires_at,
    started_by,
    started_at,
    next_batch_at,
    finished_at,
    is_newest_first,
    not_eligible,
    already_delivered,
    delivered,
    failed,
    passed_on,
    first_failures,
    paused_reason,
    tenant,
    sending,
    paused_parts,
    waits_for,
    seconds_left
   FROM webhook_replays
  WHERE ((tenant = fencepost_tenant()) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE))
  WITH CASCADED CHECK OPTION;
ALTER TABLE ONLY @views@.webhook_replays ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- A replay's counters, cursor and pace for each subscription. fencepost/deliveries/replay_pacing.py has the rules.
--   next_batch_at   when a worker looks at it again; NULL once it is finished
--   front_position  with front_id, the first place in an ordered subscription's order that it may still hand over
CREATE TABLE webhook_replay_parts (
    replay_id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    eligible bigint NOT NULL,
    requeued bigint DEFAULT 0 NOT NULL,
    last_at timestamp with time zone,
    last_id uuid,
    next_batch_at timestamp with time zone DEFAULT '-infinity'::timestamp with time zone,
    skipped bigint DEFAULT 0 NOT NULL,
    sending bigint DEFAULT 0 NOT NULL,
    delivered bigint DEFAULT 0 NOT NULL,
    failed bigint DEFAULT 0 NOT NULL,
    passed_on bigint DEFAULT 0 NOT NULL,
    recent boolean[] DEFAULT '{}'::boolean[] NOT NULL,
    paused_reason text,
    waits_for text,
    listed bigint DEFAULT 0 NOT NULL,
    is_listed boolean DEFAULT false NOT NULL,
    is_in_order boolean DEFAULT false NOT NULL,
    front_position bigint DEFAULT 0,
    front_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    successes double precision DEFAULT 0 NOT NULL,
    pace double precision DEFAULT 0 NOT NULL,
    measured_seconds double precision DEFAULT 0 NOT NULL,
    measured_at timestamp with time zone,
    rate_used_until timestamp with time zone
)
WITH (fillfactor='50');
ALTER TABLE ONLY webhook_replay_parts
    ADD CONSTRAINT webhook_replay_parts_pkey PRIMARY KEY (replay_id, subscription_id);
CREATE INDEX webhook_replay_parts_next ON webhook_replay_parts USING btree (replay_id, next_batch_at) WHERE (next_batch_at IS NOT NULL);
ALTER TABLE ONLY webhook_replay_parts
    ADD CONSTRAINT webhook_replay_parts_replay_id_fkey FOREIGN KEY (replay_id) REFERENCES webhook_replays(id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_replay_parts AS
 SELECT replay_id,
    subscription_id,
    eligible,
    requeued,
    last_at,
    last_id,
    next_batch_at,
    skipped,
    sending,
    delivered,
    failed,
    passed_on,
    recent,
    paused_reason,
    waits_for,
    listed,
    is_listed,
    is_in_order,
    front_position,
    front_id,
    successes,
    pace,
    measured_seconds,
    measured_at,
    rate_used_until
   FROM webhook_replay_parts
  WHERE ((subscription_id IN ( SELECT webhook_subscriptions.id
           FROM @views@.webhook_subscriptions)) AND fencepost_owns_replay(replay_id))
  WITH CASCADED CHECK OPTION;


-- The deliveries that a replay has listed, until each has had its attempt. The former_ columns undo a handover.
CREATE TABLE webhook_replay_queue (
    replay_id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    is_handed_over boolean DEFAULT false NOT NULL,
    place bigint NOT NULL,
    delivery_id uuid NOT NULL,
    event_type text NOT NULL,
    moved_in xid8 NOT NULL,
    attempt_count integer,
    fencing_token bigint,
    former_state text,
    former_lane smallint,
    former_due_at timestamp with time zone,
    former_first_attempt_at timestamp with time zone,
    former_dead_at timestamp with time zone,
    former_dead_reason text,
    former_discarded_at timestamp with time zone,
    former_replay_id uuid,
    former_updated_at timestamp with time zone
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_cost_delay='0');
ALTER TABLE ONLY webhook_replay_queue
    ADD CONSTRAINT webhook_replay_queue_pkey PRIMARY KEY (replay_id, subscription_id, is_handed_over, place, delivery_id);


-- Puts back what the stopped parts of a replay have handed over, and no worker has attempted. After a person's pause or cancel, it also ends the replay's retries.
CREATE FUNCTION webhook_withdraw_stopped(replay uuid, also_from uuid[] DEFAULT '{}'::uuid[]) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
BEGIN
    WITH
    stopped AS MATERIALIZED (
        SELECT p.subscription_id FROM webhook_replays r JOIN webhook_replay_parts p ON p.replay_id = r.id
         WHERE r.id = replay AND p.sending > 0
           AND (r.state <> 'RUNNING' OR p.paused_reason IS NOT NULL OR p.subscription_id = ANY (also_from))
    ),
    unsent AS MATERIALIZED (
        SELECT d.delivery_row, q.queue_row, q.former_replay_id, q.moved_in, q.former_state, q.former_lane, q.former_due_at,
               q.former_first_attempt_at, q.former_dead_at, q.former_dead_reason, q.former_discarded_at, q.former_updated_at
          FROM stopped p
         CROSS JOIN LATERAL (
               SELECT q.ctid AS queue_row, q.* FROM webhook_replay_queue q
                WHERE q.replay_id = replay AND q.subscription_id = p.subscription_id AND q.is_handed_over OFFSET 0) q
         CROSS JOIN LATERAL (
               SELECT d.ctid AS delivery_row FROM webhook_deliveries d
                WHERE d.id = q.delivery_id
                  AND d.current_state IN ('ENCRYPTED', 'RETRIED')       -- guard: it waits
                  AND d.attempt_count = q.attempt_count                 -- guard: not attempted
                  AND d.replay_id IS NOT DISTINCT FROM replay           -- guard: not taken over
                  FOR NO KEY UPDATE OF d SKIP LOCKED) d
    ),
    -- A person's pause or cancel also ends the retries of what has failed again. They go on naming the replay.
    retrying AS MATERIALIZED (
        SELECT d.*
          FROM webhook_replays r
          JOIN webhook_replay_parts p ON p.replay_id = r.id AND p.requeued > p.delivered + p.failed + p.passed_on
         CROSS JOIN LATERAL (
               SELECT d.ctid AS delivery_row, d.first_attempt_at FROM webhook_deliveries d
                WHERE d.subscription_id = p.subscription_id AND d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
                  AND d.replay_id IS NOT DISTINCT FROM replay           -- guard: not taken over
                  AND (d.id, d.attempt_count) NOT IN (                  -- guard: attempted
                      SELECT q.delivery_id, q.attempt_count FROM webhook_replay_queue q
                       WHERE q.replay_id = replay AND q.subscription_id = p.subscription_id AND q.is_handed_over)
                  -- Its retries are the replay's, unless it had them before, or somebody has sent it again since.
                  AND (SELECT a.detail @> jsonb_build_object('replay_id', replay) AND b.detail ->> 'reason' = 'replay'
                         FROM webhook_delivery_attempts a
                         JOIN webhook_delivery_attempts b ON b.delivery_id = a.delivery_id AND b.seq = a.seq + 1
                        WHERE a.delivery_id = d.id AND a.state = 'REPLAYED'
                        ORDER BY a.seq DESC LIMIT 1) IS NOT FALSE
                  FOR NO KEY UPDATE OF d SKIP LOCKED) d
         WHERE r.id = replay AND (r.state = 'CANCELLED' OR r.state = 'PAUSED' AND r.paused_reason IS NULL)
    ),
    taken AS MATERIALIZED (
        SELECT * FROM unsent
        UNION ALL
        SELECT delivery_row, NULL, replay, pg_current_xact_id(), NULL, NULL, NULL, first_attempt_at, NULL, NULL, NULL, NULL
          FROM retrying
        LIMIT (SELECT NULL::int)
    ),
    -- With its former moved_in and updated_at, a delivery is unchanged for every draft that counted it.
    -- A retry has no former state, nor has a delivery that a backfill made, so they become dead letters.
    moved AS (
        UPDATE webhook_deliveries d
           SET current_state = coalesce(u.former_state, 'DLQ'), seq = d.seq + 2, lane = coalesce(u.former_lane, d.lane),
               next_attempt_at = u.former_due_at, first_attempt_at = u.former_first_attempt_at,
               dead_at = CASE WHEN u.former_state IS NULL THEN moment ELSE u.former_dead_at END,
               dead_reason = CASE WHEN u.former_state IS NULL THEN 'replay_stopped' ELSE u.former_dead_reason END,
               discarded_at = u.former_discarded_at, replay_id = u.former_replay_id,
               moved_in = u.moved_in, updated_at = coalesce(u.former_updated_at, moment)
          FROM taken u
         WHERE d.ctid = u.delivery_row
        RETURNING d.id, d.subscription_id, d.seq, d.fencing_token, d.current_state, d.dead_reason, d.next_attempt_at,
                  u.queue_row
    ),
    trail AS (
        INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail, fencing_token, created_at)
        SELECT m.id, r.*, m.fencing_token, moment
          FROM moved m
         CROSS JOIN LATERAL (
               VALUES (m.seq - 1, 'WITHDRAWN', jsonb_build_object('replay_id', replay)),
                      (m.seq, m.current_state,
                       jsonb_strip_nulls(jsonb_build_object(
                           'restored', true, 'reason', m.dead_reason, 'due_at', m.next_attempt_at)))) r
    ),
    put_back AS (
        UPDATE webhook_replay_queue q SET is_handed_over = false WHERE q.ctid = ANY (ARRAY(SELECT queue_row FROM moved))
    )
    -- webhook_note_replayed counts each unsent one as passed on, because it no longer names the replay.
    INSERT INTO webhook_replay_outcomes (replay_id, subscription_id, delivery_id, delivered, failed, passed_on, withdrawn)
    SELECT replay, m.subscription_id, m.id, 0, 0, -1, 1 FROM moved m WHERE m.queue_row IS NOT NULL;
END $$;


-- Does that for all replays to some subscriptions, before their waiting deliveries are discarded.
CREATE FUNCTION webhook_withdraw_from(subscriptions uuid[]) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    allowed CONSTANT uuid[] := ARRAY(SELECT s FROM unnest(subscriptions) s
                                      WHERE fencepost_tenant() IS NULL OR fencepost_owns_subscription(s));
    replay uuid;
BEGIN
    FOR replay IN
        SELECT r.id FROM webhook_replays r
         WHERE (r.state = 'RUNNING' OR r.next_batch_at IS NOT NULL)
           AND EXISTS (SELECT FROM webhook_replay_parts p
                        WHERE p.replay_id = r.id AND p.subscription_id = ANY (allowed) AND p.next_batch_at IS NOT NULL)
         ORDER BY r.id
           FOR NO KEY UPDATE
    LOOP
        PERFORM webhook_withdraw_stopped(replay, allowed);
        -- The front is not known until the part's next turn.
        UPDATE webhook_replay_parts p
           SET front_position = 0, front_id = '00000000-0000-0000-0000-000000000000', next_batch_at = '-infinity'
         WHERE p.replay_id = replay AND p.subscription_id = ANY (allowed) AND p.sending > 0;
    END LOOP;
END $$;


-- Withdraws when a replay's state changes, and makes it due for a worker's turn.
CREATE FUNCTION webhook_follow_replay() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    -- This does not wait for a worker, which could send them as it starts.
    PERFORM webhook_withdraw_stopped(NEW.id);
    UPDATE webhook_replays SET next_batch_at = '-infinity', waits_for = NULL, seconds_left = NULL WHERE id = NEW.id;
    RETURN NULL;
END $$;


-- The replays that have touched each subscription. A tenant sees those of operators too, with the counts and state of its own parts.
CREATE VIEW webhook_started_replays AS
 SELECT r.id,
    r.started_at,
    p.subscription_id,
        CASE
            WHEN ((p.sending = 0) AND ((p.requeued + p.skipped) >= p.eligible)) THEN 'DONE'::text
            WHEN ((r.state = 'RUNNING'::text) AND (p.paused_reason IS NOT NULL)) THEN 'PAUSED'::text
            WHEN (r.state = 'FAILED'::text) THEN 'CANCELLED'::text
            ELSE r.state
        END AS state,
    (p.waits_for IS NOT NULL) AS is_waiting,
    own.eligible,
    own.requeued,
    own.skipped,
    own.sending,
    own.delivered,
    own.failed,
    own.passed_on
   FROM ((webhook_replays r
     JOIN webhook_replay_parts p ON ((p.replay_id = r.id)))
     LEFT JOIN webhook_replay_parts own ON (((own.replay_id = p.replay_id) AND (own.subscription_id = p.subscription_id) AND (( SELECT (d.tenant IS NULL)
           FROM webhook_deliveries d
          WHERE (d.subscription_id = ANY (ARRAY[p.subscription_id]))
          ORDER BY d.subscription_id, d.id
         LIMIT 1) IS NOT TRUE))))
  WHERE (r.started_at IS NOT NULL);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_started_replays AS
 SELECT id,
    started_at,
    subscription_id,
    state,
    is_waiting,
    eligible,
    requeued,
    skipped,
    sending,
    delivered,
    failed,
    passed_on
   FROM webhook_started_replays r
  WHERE ( SELECT true
           FROM @views@.webhook_subscriptions s
          WHERE (s.id = r.subscription_id));


-- What became of replayed deliveries, until a worker adds it to their replay. Inserting here waits for no lock.
CREATE TABLE webhook_replay_outcomes (
    id bigint NOT NULL,
    replay_id uuid NOT NULL,
    delivery_id uuid NOT NULL,
    delivered smallint NOT NULL,
    failed smallint NOT NULL,
    passed_on smallint NOT NULL,
    is_failure boolean,
    subscription_id uuid NOT NULL,
    withdrawn smallint DEFAULT 0 NOT NULL
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='2000', autovacuum_vacuum_cost_delay='0');
ALTER TABLE ONLY webhook_replay_outcomes
    ADD CONSTRAINT webhook_replay_outcomes_pkey PRIMARY KEY (id);
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_replay_outcomes FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_replay_outcomes_id_seq');
ALTER TABLE webhook_replay_outcomes ENABLE REPLICA TRIGGER webhook_sequence;


-- Orders them.
ALTER TABLE webhook_replay_outcomes ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME webhook_replay_outcomes_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


-- Writes such a row when a replayed delivery moves.
CREATE FUNCTION webhook_note_replayed() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    is_ours CONSTANT int := (NEW.replay_id IS NOT DISTINCT FROM OLD.replay_id)::int;
    is_filtered CONSTANT boolean := NEW.dead_reason IS NOT DISTINCT FROM 'filtered';
    filtered CONSTANT int := is_filtered::int - (OLD.dead_reason IS NOT DISTINCT FROM 'filtered')::int;
BEGIN
    IF fencepost_is_replicating() THEN   -- the outcome is replicated too
        RETURN NULL;
    END IF;
    INSERT INTO webhook_replay_outcomes (replay_id, subscription_id, delivery_id, delivered, failed, passed_on, is_failure)
    SELECT OLD.replay_id, OLD.subscription_id, OLD.id, n.delivered, n.failed, n.passed_on, n.is_failure
      FROM (SELECT is_ours * ((NEW.current_state = 'DELIVERED')::int - (OLD.current_state = 'DELIVERED')::int) AS delivered,
                   is_ours * ((NEW.current_state = 'DLQ')::int - (OLD.current_state = 'DLQ')::int - filtered) AS failed,
                   CASE WHEN is_ours = 0 THEN (OLD.next_attempt_at IS NOT NULL)::int ELSE filtered END AS passed_on,
                   -- An answer, or none in time; not a lease that ran out, and not a fault of our own.
                   CASE WHEN OLD.worker_id IS NOT NULL AND NEW.expiries = 0 AND NEW.budget_start = OLD.budget_start
                         AND (OLD.current_state = 'ATTEMPTED' OR NEW.current_state = 'DLQ') AND NOT is_filtered
                        THEN NEW.current_state <> 'DELIVERED' END AS is_failure) n
     WHERE (n.delivered, n.failed, n.passed_on) <> (0, 0, 0) OR n.is_failure IS NOT NULL;
    RETURN NULL;
END $$;


-- Whether the time in an event's id, which its producer chose, is about an hour or more from its publishing time.
CREATE FUNCTION fencepost_is_misdated(id uuid, created_at timestamp with time zone) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN (sign((abs(((((('x'::text || encode(uuid_send(id), 'hex'::text)))::bit(48))::bigint)::double precision - (date_part('epoch'::text, (created_at - '1970-01-01 00:00:00+00'::timestamp with time zone)) * '1000'::double precision))) - '3599000'::double precision)) = '1'::double precision);


-- The events of a period whose ids are more than an hour outside it. NULL leaves an end of the period open.
CREATE FUNCTION webhook_misdated_events(since timestamp with time zone, until timestamp with time zone) RETURNS TABLE(id uuid, tenant text, created_at timestamp with time zone)
    LANGUAGE sql STABLE ROWS 1
    AS $$
    SELECT e.*
      FROM (SELECT e.id, e.tenant, e.created_at FROM webhook_published_events e
             WHERE fencepost_is_misdated(e.id, e.created_at)
               AND e.created_at BETWEEN (SELECT coalesce(since, '-infinity')) AND (SELECT coalesce(until, 'infinity'))
            OFFSET 0) e
     WHERE e.id < (SELECT fencepost_uuid7_floor(greatest(since - interval '1 hour', 'epoch')))
        OR e.id >= (SELECT fencepost_uuid7_floor(until + interval '1 hour'))
    $$;


-- Whether a transaction from before a subscription's last change has written events, and is still open.
CREATE FUNCTION webhook_has_older_publisher(subscription uuid) RETURNS boolean
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
    WITH locks AS MATERIALIZED (SELECT * FROM pg_locks l WHERE l.granted AND l.pid IS DISTINCT FROM pg_backend_pid())
    SELECT EXISTS (
        SELECT FROM locks w
          JOIN locks t ON t.virtualtransaction = w.virtualtransaction AND t.locktype = 'transactionid'
          JOIN webhook_subscriptions s ON s.id = subscription AND age(s.xmin) BETWEEN -1000000 AND age(t.transactionid)
         WHERE w.relation = 'webhook_events'::regclass AND w.mode = 'RowExclusiveLock'
           AND w.database = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database()))
    $$;


-- The events that may have passed an endpoint by. A tenant counts those of types that were closed to it since, too.
CREATE VIEW webhook_published_events AS
 SELECT id,
    event_type,
    tenant,
    only_subscription_id,
    created_at,
    erased_at,
    COALESCE(relayed_at, created_at) AS stored_at,
    ((erased_at IS NULL) AND (NOT (EXISTS ( SELECT
           FROM webhook_erasures q
          WHERE (q.event_id = e.id)))) AND (NOT (EXISTS ( SELECT
           FROM webhook_tenants t
          WHERE ((t.id = e.tenant) AND (t.removed_at IS NOT NULL)))))) AS is_sendable,
    (
        CASE
            WHEN (created_at <@ ( SELECT range_agg(tstzrange(r.since, r.until)) AS range_agg
               FROM webhook_discard_rules r)) THEN ( SELECT true
               FROM webhook_discarded_events x
              WHERE (x.event_id = e.id)
             LIMIT 1)
            ELSE NULL::boolean
        END IS TRUE) AS is_discarded
   FROM webhook_events e;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_published_events AS
 SELECT id,
    event_type,
    tenant,
    only_subscription_id,
    created_at,
    erased_at,
    stored_at,
    is_sendable,
    is_discarded
   FROM webhook_published_events e
  WHERE ((tenant = fencepost_tenant()) AND ((only_subscription_id IS NULL) OR ( SELECT true
           FROM @views@.webhook_subscriptions s
          WHERE (s.id = e.only_subscription_id))) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE));


-- The events that a backfill may send: no alerts, notices or tests.
CREATE VIEW webhook_backfill_events AS
 SELECT id,
    event_type,
    tenant,
    created_at
   FROM webhook_events e
  WHERE ((only_subscription_id IS NULL) AND (erased_at IS NULL) AND ((event_type !~~ 'fencepost.%'::text) OR (event_type ~~ 'fencepost.app.%'::text)) AND (NOT (EXISTS ( SELECT
           FROM webhook_tenant_outbox o
          WHERE (o.event_id = e.id)))) AND (NOT (EXISTS ( SELECT
           FROM webhook_erasures q
          WHERE (q.event_id = e.id)))) AND (NOT (EXISTS ( SELECT
           FROM webhook_tenants t
          WHERE ((t.id = e.tenant) AND (t.removed_at IS NOT NULL))))) AND (
        CASE
            WHEN (created_at <@ ( SELECT range_agg(tstzrange(r.since, r.until)) AS range_agg
               FROM webhook_discard_rules r)) THEN ( SELECT true
               FROM webhook_discarded_events x
              WHERE (x.event_id = e.id)
             LIMIT 1)
            ELSE NULL::boolean
        END IS NOT TRUE));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_backfill_events AS
 SELECT id,
    event_type,
    tenant,
    created_at
   FROM webhook_backfill_events
  WHERE ((tenant = fencepost_tenant()) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE));


-- Bulk discards of dead letters, stored in the same way.
CREATE TABLE webhook_discards (
    id uuid NOT NULL,
    state text DEFAULT 'DRAFT'::text NOT NULL,
    filter jsonb NOT NULL,
    snapshot pg_snapshot NOT NULL,
    reason text,
    matched bigint NOT NULL,
    eligible bigint NOT NULL,
    discarded bigint DEFAULT 0 NOT NULL,
    skipped bigint DEFAULT 0 NOT NULL,
    last_id uuid,
    failure text,
    created_by text NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    expires_at timestamp with time zone NOT NULL,
    started_by text,
    started_at timestamp with time zone,
    finished_at timestamp with time zone,
    tenant text COLLATE pg_catalog."C",
    CONSTRAINT a_started_discard_says_why CHECK (((started_at IS NULL) OR (reason IS NOT NULL))),
    CONSTRAINT webhook_discards_state_check CHECK ((state = ANY (ARRAY['DRAFT'::text, 'RUNNING'::text, 'CANCELLED'::text, 'DONE'::text, 'FAILED'::text])))
);
ALTER TABLE ONLY webhook_discards
    ADD CONSTRAINT webhook_discards_pkey PRIMARY KEY (id);
CREATE INDEX webhook_discards_of_tenant ON webhook_discards USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_discards_running ON webhook_discards USING btree (id) WHERE (state = 'RUNNING'::text);
CREATE TRIGGER webhook_discards_rule AFTER UPDATE OF state ON webhook_discards FOR EACH ROW WHEN (((new.state <> old.state) AND (new.tenant IS NULL) AND (new.filter ? 'unsent'::text))) EXECUTE FUNCTION webhook_follow_discard();
CREATE TRIGGER webhook_discards_tenant BEFORE INSERT ON webhook_discards FOR EACH ROW EXECUTE FUNCTION webhook_name_tenant();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_discards AS
 SELECT id,
    state,
    filter,
    snapshot,
    reason,
    matched,
    eligible,
    discarded,
    skipped,
    last_id,
    failure,
    created_by,
    created_at,
    expires_at,
    started_by,
    started_at,
    finished_at,
    tenant
   FROM webhook_discards
  WHERE ((tenant = fencepost_tenant()) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE))
  WITH CASCADED CHECK OPTION;
ALTER TABLE ONLY @views@.webhook_discards ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- What each discard of unsent events covers. It outlasts the discard, since a source may relay such events at any later time.
CREATE TABLE webhook_discard_rules (
    id uuid NOT NULL,
    patterns text[] NOT NULL,
    since timestamp with time zone NOT NULL,
    until timestamp with time zone NOT NULL,
    state text DEFAULT 'DRAFT'::text NOT NULL,
    started_by text,
    reason text,
    awaiting_fan_out bigint DEFAULT 0 NOT NULL,
    in_sources jsonb DEFAULT '{}'::jsonb NOT NULL,
    discarded_later bigint DEFAULT 0 NOT NULL
);
ALTER TABLE ONLY webhook_discard_rules
    ADD CONSTRAINT webhook_discard_rules_pkey PRIMARY KEY (id);
CREATE INDEX webhook_discard_rules_state ON webhook_discard_rules USING btree (state);


-- The events that a started discard of unsent events covers.
CREATE VIEW webhook_discarded_events AS
 SELECT e.id AS event_id,
    r.id AS discard_id,
    r.state,
    r.started_by,
    r.reason
   FROM (webhook_events e
     JOIN webhook_discard_rules r ON (((e.created_at < r.until) AND (e.created_at >= r.since) AND fencepost_is_held(e.event_type, r.patterns))))
  WHERE ((r.state = ANY (ARRAY['RUNNING'::text, 'DONE'::text, 'FAILED'::text])) AND ((r.state = 'RUNNING'::text) OR (r.until <= fencepost_now())));


-- The events that an operator has kept from their tenant, by discarding its deliveries before any endpoint answered.
CREATE VIEW webhook_retracted_events AS
 SELECT id AS event_id
   FROM webhook_events e
  WHERE ( SELECT (bool_and(
                CASE
                    WHEN (d.discarded_at IS NULL) THEN false
                    ELSE (( SELECT true
                       FROM webhook_delivery_attempts a
                      WHERE ((a.delivery_id = d.id) AND (a.http_status_code IS NOT NULL))
                     LIMIT 1) IS NULL)
                END) AND bool_or(
                CASE
                    WHEN (d.dead_reason ^@ 'discarded'::text) THEN (( SELECT true
                       FROM webhook_discards own
                      WHERE ((own.tenant = d.tenant) AND (d.dead_reason = ('discarded: '::text || own.reason)) AND ((d.discarded_at >= own.started_at) AND (d.discarded_at <= COALESCE(own.finished_at, 'infinity'::timestamp with time zone))))
                     LIMIT 1) IS NULL)
                    ELSE NULL::boolean
                END))
           FROM ( SELECT d_1.id,
                    d_1.tenant,
                    d_1.discarded_at,
                    d_1.dead_reason
                   FROM webhook_deliveries d_1
                  WHERE (d_1.event_id = e.id)
                 OFFSET 0) d
          WHERE (d.tenant = e.tenant));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_retracted_events AS
 SELECT event_id
   FROM webhook_retracted_events r
  WHERE ( SELECT true
           FROM @views@.webhook_published_events e
          WHERE (e.id = r.event_id));


-- The events whose payload, references and idempotency key their tenant may not read: those, and the undelivered ones that are unproven, or that a hold or a discard of unsent events covers.
CREATE VIEW webhook_withheld_events AS
 SELECT id AS event_id
   FROM webhook_published_events e
  WHERE
        CASE
            WHEN (fencepost_is_held(event_type, ( SELECT webhook_held_types() AS webhook_held_types)) OR is_discarded OR ( SELECT true
               FROM webhook_unproven_events u
              WHERE (u.event_id = e.id))) THEN (( SELECT true
               FROM ( SELECT d_1.id,
                        d_1.tenant
                       FROM webhook_deliveries d_1
                      WHERE (d_1.event_id = e.id)
                     OFFSET 0) d
              WHERE ((d.tenant = e.tenant) AND ( SELECT true
                       FROM webhook_delivery_attempts a
                      WHERE ((a.delivery_id = d.id) AND (a.state = 'DELIVERED'::text))
                     LIMIT 1))
             LIMIT 1) IS NULL)
            ELSE ( SELECT true
               FROM webhook_retracted_events r
              WHERE (r.event_id = e.id))
        END;


-- The events of a type that refuses mismatches, which have failed a worker's check or still wait for it.
CREATE VIEW webhook_unproven_events AS
 SELECT e.id AS event_id,
    (f.created_at IS NOT NULL) AS is_mismatch
   FROM ((webhook_events e
     CROSS JOIN LATERAL ( SELECT t_1.updated_at
           FROM webhook_event_types t_1
          WHERE ((t_1.name = (e.event_type COLLATE "C")) AND (t_1.validation = 'refuse'::text))
         OFFSET 0) t)
     LEFT JOIN LATERAL ( SELECT f_1.created_at
           FROM webhook_schema_findings f_1
          WHERE (f_1.event_id = e.id)
         OFFSET 0) f ON (true))
  WHERE
        CASE
            WHEN (e.sealed_by = 'relay'::text) THEN false
            WHEN ((e.sealed_by = 'producer'::text) AND (((t.updated_at <= e.created_at) OR (t.updated_at > f.created_at)) IS NOT TRUE)) THEN false
            ELSE ((f.created_at IS NOT NULL) OR ( SELECT true
               FROM webhook_unchecked_events u
              WHERE (u.event_id = e.id)) OR ( SELECT true
               FROM webhook_tenant_outbox o
              WHERE (o.event_id = e.id)
             LIMIT 1))
        END;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_unproven_events AS
 SELECT event_id,
    is_mismatch
   FROM webhook_unproven_events r
  WHERE ( SELECT true
           FROM @views@.webhook_published_events e
          WHERE (e.id = r.event_id));


-- Gives a rule the state of its discard.
CREATE FUNCTION webhook_follow_discard() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    -- A fan-out or a backfill's batch either commits before the discard's first batch, or sees its rule.
    IF NEW.state = 'RUNNING' THEN
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_discard_rules', 0));
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0));
    END IF;
    UPDATE webhook_discard_rules SET state = NEW.state, started_by = NEW.started_by, reason = NEW.reason
     WHERE id = NEW.id;
    RETURN NULL;
END $$;


-- Discards the deliveries that the fan-out has just made of these events.
CREATE FUNCTION webhook_apply_discard_rules(event_ids uuid[]) RETURNS void
    LANGUAGE sql
    AS $$
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
picked AS MATERIALIZED (
    SELECT d.id, r.*
      FROM unnest(event_ids) AS i(id)
     CROSS JOIN LATERAL (SELECT * FROM webhook_discarded_events r WHERE r.event_id = i.id ORDER BY r.discard_id LIMIT 1) r
     CROSS JOIN LATERAL (SELECT d.id FROM webhook_deliveries d WHERE d.event_id = i.id OFFSET 0) d
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'DLQ', seq = d.seq + 2, next_attempt_at = NULL, discarded_at = t.now, dead_at = t.now,
           dead_reason = 'discarded: ' || p.reason, moved_in = pg_current_xact_id(), updated_at = t.now
      FROM picked p CROSS JOIN t
     WHERE d.id = p.id AND d.current_state = 'ENCRYPTED'
    RETURNING d.id, d.seq, d.fencing_token, d.dead_reason, p.discard_id, p.started_by, p.reason, t.now
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail, fencing_token, created_at)
    SELECT m.id, r.*, m.fencing_token, m.now
      FROM moved m
     CROSS JOIN LATERAL (
           VALUES (m.seq - 1, 'DISCARDED', jsonb_build_object('operator', m.started_by, 'reason', m.reason)),
                  (m.seq, 'DLQ', jsonb_build_object('reason', m.dead_reason))) r
)
UPDATE webhook_discard_rules r SET discarded_later = r.discarded_later + m.count
  FROM (SELECT discard_id, count(*) FROM moved GROUP BY 1) m
 WHERE r.id = m.discard_id
$$;


-- Adds the tenant that drafts a bulk action to its filter, so that an operator who repeats it covers the same.
CREATE FUNCTION webhook_name_tenant() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF NEW.tenant IS NOT NULL THEN
        NEW.filter := pg_catalog.jsonb_build_object('tenant', ARRAY[NEW.tenant]) || NEW.filter;
    END IF;
    RETURN NEW;
END $$;
