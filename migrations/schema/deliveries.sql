-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- One event for one subscription, in its current state. Triggers allow only the moves of fencepost/deliveries/states.py.
--   seq            the number of its newest trail row
--   budget_start   attempt_count at its last replay; the attempts since then count toward max_attempts
--   lane           0 live, 1 replayed, 2 suspected of crashing a worker
--   fencing_token  raised by each claim; a write with an older token is refused
--   expiries       how many leases in a row ended without an outcome
--   moved_in       the transaction of its last move, which bulk actions compare with their snapshot
-- The last four columns apply only while deferred_until equals next_attempt_at, so any new due time voids them.
--   deferred_for   what it waits or has waited for: its 'endpoint' or a 'hold'
--   deferred_from  when it would be due otherwise; NULL once the deferral has ended
--   first_due_at   the start of its three days, until its first attempt sets first_attempt_at
CREATE TABLE webhook_deliveries (
    id uuid NOT NULL,
    event_id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    event_type text NOT NULL,
    current_state text NOT NULL,
    seq integer NOT NULL,
    attempt_count integer DEFAULT 0 NOT NULL,
    max_attempts integer DEFAULT 5 NOT NULL,
    budget_start integer DEFAULT 0 NOT NULL,
    first_attempt_at timestamp with time zone,
    next_attempt_at timestamp with time zone,
    lane smallint DEFAULT 0 NOT NULL,
    worker_id text,
    lease_expires_at timestamp with time zone,
    fencing_token bigint DEFAULT 0 NOT NULL,
    expiries integer DEFAULT 0 NOT NULL,
    last_status integer,
    last_error text,
    dead_reason text,
    dead_at timestamp with time zone,
    discarded_at timestamp with time zone,
    replay_id uuid,
    moved_in xid8 DEFAULT pg_current_xact_id() NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    updated_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    "position" bigint,
    is_ordered boolean DEFAULT false NOT NULL,
    tenant text COLLATE pg_catalog."C",
    deferred_for text,
    deferred_from timestamp with time zone,
    deferred_until timestamp with time zone,
    first_due_at timestamp with time zone,
    CONSTRAINT budget_in_count CHECK (((budget_start >= 0) AND (budget_start <= attempt_count))),
    CONSTRAINT dead_says_why CHECK ((((current_state = 'DLQ'::text) = (dead_at IS NOT NULL)) AND ((dead_at IS NULL) = (dead_reason IS NULL)))),
    CONSTRAINT discarded_is_dead CHECK (((discarded_at IS NULL) OR (dead_at IS NOT NULL))),
    CONSTRAINT held_has_lease CHECK ((((current_state = ANY (webhook_states('held'::text))) = (worker_id IS NOT NULL)) AND ((worker_id IS NULL) = (lease_expires_at IS NULL)))),
    CONSTRAINT lane_known CHECK ((lane = ANY (ARRAY[0, 1, 2]))),
    CONSTRAINT state_known CHECK ((current_state = ANY (webhook_states('all'::text)))),
    CONSTRAINT unfinished_has_due CHECK (((current_state = ANY (webhook_states('unfinished'::text))) = (next_attempt_at IS NOT NULL)))
)
WITH (autovacuum_vacuum_scale_factor='0.01', autovacuum_vacuum_threshold='1000', autovacuum_vacuum_cost_delay='0', autovacuum_analyze_scale_factor='0.05', fillfactor='50');
ALTER TABLE ONLY webhook_deliveries
    ADD CONSTRAINT webhook_deliveries_pkey PRIMARY KEY (id);
CREATE INDEX webhook_deliveries_dead ON webhook_deliveries USING btree (dead_at, id, last_status, last_error) WHERE (dead_at IS NOT NULL);
CREATE INDEX webhook_deliveries_dead_of ON webhook_deliveries USING btree (subscription_id, dead_at, id, last_status, last_error) WHERE (dead_at IS NOT NULL);
CREATE INDEX webhook_deliveries_dead_of_group ON webhook_deliveries USING btree (subscription_id, COALESCE(last_error, ''::text), COALESCE(last_status, 0), dead_at, id) INCLUDE (last_error, last_status) WHERE ((dead_at IS NOT NULL) AND (discarded_at IS NULL));
CREATE INDEX webhook_deliveries_dead_of_tenant ON webhook_deliveries USING btree (tenant, dead_at, id, last_status, last_error) WHERE ((tenant IS NOT NULL) AND (dead_at IS NOT NULL));
CREATE INDEX webhook_deliveries_deferred ON webhook_deliveries USING btree (deferred_for, subscription_id, event_type COLLATE "C", ((last_error IS NOT NULL)), deferred_from) WHERE ((deferred_from IS NOT NULL) AND (next_attempt_at = deferred_until) AND (worker_id IS NULL));
CREATE INDEX webhook_deliveries_due ON webhook_deliveries USING btree (subscription_id, lane, next_attempt_at) WHERE ((worker_id IS NULL) AND (next_attempt_at IS NOT NULL));
CREATE INDEX webhook_deliveries_due_of_tenant ON webhook_deliveries USING btree (tenant, subscription_id, next_attempt_at) WHERE ((tenant IS NOT NULL) AND (worker_id IS NULL) AND (next_attempt_at IS NOT NULL));
CREATE INDEX webhook_deliveries_failed ON webhook_deliveries USING btree (id, last_status, last_error) WHERE (last_error IS NOT NULL);
CREATE INDEX webhook_deliveries_failed_of ON webhook_deliveries USING btree (subscription_id, id, last_status, last_error) WHERE (last_error IS NOT NULL);
CREATE INDEX webhook_deliveries_failed_of_tenant ON webhook_deliveries USING btree (tenant, id, last_status, last_error) WHERE ((tenant IS NOT NULL) AND (last_error IS NOT NULL));
CREATE INDEX webhook_deliveries_held_of ON webhook_deliveries USING btree (subscription_id, id) WHERE (worker_id IS NOT NULL);
CREATE INDEX webhook_deliveries_held_of_tenant ON webhook_deliveries USING btree (tenant) WHERE ((tenant IS NOT NULL) AND (worker_id IS NOT NULL));
CREATE INDEX webhook_deliveries_in_order ON webhook_deliveries USING btree (subscription_id, "position", id) WHERE (is_ordered AND (next_attempt_at IS NOT NULL));
CREATE INDEX webhook_deliveries_next_of_tenant ON webhook_deliveries USING btree (COALESCE(tenant, ''::text), next_attempt_at) WHERE ((COALESCE(tenant, ''::text) <> ''::text) AND (COALESCE(worker_id, ''::text) = ''::text) AND (next_attempt_at IS NOT NULL));
CREATE UNIQUE INDEX webhook_deliveries_of_event ON webhook_deliveries USING btree (event_id, subscription_id);
CREATE INDEX webhook_deliveries_of_replay ON webhook_deliveries USING btree (replay_id, id) WHERE (replay_id IS NOT NULL);
CREATE INDEX webhook_deliveries_of_subscription ON webhook_deliveries USING btree (subscription_id, id);
CREATE INDEX webhook_deliveries_of_tenant ON webhook_deliveries USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_deliveries_own ON webhook_deliveries USING btree (id) WHERE (event_type ~~ 'fencepost.%'::text);
CREATE INDEX webhook_deliveries_tests ON webhook_deliveries USING btree (subscription_id, next_attempt_at, id) WHERE ((next_attempt_at IS NOT NULL) AND fencepost_is_test(event_type));
CREATE INDEX webhook_deliveries_waiting_of_tenant ON webhook_deliveries USING btree (tenant, id) WHERE ((tenant IS NOT NULL) AND (worker_id IS NULL) AND (next_attempt_at IS NOT NULL));
CREATE STATISTICS webhook_deliveries_owner (dependencies) ON subscription_id, tenant FROM webhook_deliveries;
CREATE TRIGGER webhook_deliveries_legal_end BEFORE DELETE ON webhook_deliveries FOR EACH ROW WHEN ((old.current_state <> ALL (ARRAY['DELIVERED'::text, 'DLQ'::text]))) EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_end;
CREATE TRIGGER webhook_deliveries_legal_move AFTER UPDATE ON webhook_deliveries FOR EACH ROW WHEN (webhook_is_illegal_move(old.current_state, new.current_state, old.seq, new.seq, old.fencing_token, new.fencing_token, old.attempt_count, new.attempt_count, old.worker_id, new.worker_id, webhook_states('moves'::text))) EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_move;
CREATE TRIGGER webhook_deliveries_legal_start BEFORE INSERT ON webhook_deliveries FOR EACH ROW WHEN (webhook_is_illegal_start(new.current_state, new.seq, new.fencing_token, new.attempt_count, new.budget_start, new.expiries)) EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_start;
CREATE TRIGGER webhook_deliveries_legal_values AFTER UPDATE OF budget_start, id, event_id, subscription_id, event_type, created_at ON webhook_deliveries FOR EACH ROW WHEN (((new.budget_start < old.budget_start) OR (new.id <> old.id) OR (new.event_id <> old.event_id) OR (new.subscription_id <> old.subscription_id) OR (new.event_type <> old.event_type) OR (new.created_at <> old.created_at))) EXECUTE FUNCTION webhook_refuse_move();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_values;
CREATE TRIGGER webhook_deliveries_replayed AFTER UPDATE ON webhook_deliveries FOR EACH ROW WHEN (((old.replay_id IS NOT NULL) AND (new.worker_id IS NULL) AND ((new.current_state <> old.current_state) OR (new.replay_id IS DISTINCT FROM old.replay_id)))) EXECUTE FUNCTION webhook_note_replayed();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_replayed;
CREATE CONSTRAINT TRIGGER webhook_deliveries_tell_dead AFTER UPDATE OF dead_at ON webhook_deliveries DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (((new.dead_at IS NOT NULL) AND (current_setting('session_replication_role'::text) <> 'replica'::text) AND ((old.worker_id IS NOT NULL) OR ((new.dead_reason = 'replay_stopped'::text) AND (new.updated_at >= old.updated_at))))) EXECUTE FUNCTION webhook_tell_of_dead_letter();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_tell_dead;
CREATE TRIGGER webhook_durable BEFORE UPDATE OF attempt_count, last_status ON webhook_deliveries FOR EACH STATEMENT WHEN ((current_setting('synchronous_commit'::text) = 'off'::text)) EXECUTE FUNCTION webhook_commit_durably();
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_durable;
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_deliveries FOR EACH ROW WHEN ((current_setting('session_replication_role'::text) = 'replica'::text)) EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_sequence;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_deliveries AS
 SELECT id,
    event_id,
    subscription_id,
    event_type,
    current_state,
    seq,
    attempt_count,
    max_attempts,
    budget_start,
    first_attempt_at,
    next_attempt_at,
    lane,
    worker_id,
    lease_expires_at,
    fencing_token,
    expiries,
    last_status,
    last_error,
    dead_reason,
    dead_at,
    discarded_at,
    replay_id,
    moved_in,
    created_at,
    updated_at,
    "position",
    is_ordered,
    tenant,
    deferred_for,
    deferred_from,
    deferred_until,
    first_due_at
   FROM webhook_deliveries
  WHERE ((tenant = fencepost_tenant()) AND ((id < ( SELECT fencepost_uuid7_floor(webhook_tenant_since()) AS fencepost_uuid7_floor)) IS NOT TRUE))
  WITH CASCADED CHECK OPTION;
ALTER TABLE ONLY @views@.webhook_deliveries ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- Returns a list of fencepost/deliveries/states.py to the guards.
CREATE FUNCTION webhook_states(list text) RETURNS text[]
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    AS $$
BEGIN
    RETURN CASE list
        WHEN 'all' THEN ARRAY['ATTEMPTED', 'DELIVERED', 'DLQ', 'ENCRYPTED', 'LEASED', 'RECEIVED', 'RETRIED']
        WHEN 'held' THEN ARRAY['ATTEMPTED', 'LEASED']
        WHEN 'unfinished' THEN ARRAY['ATTEMPTED', 'ENCRYPTED', 'LEASED', 'RETRIED']
        WHEN 'trail' THEN ARRAY['ATTEMPTED', 'DELIVERED', 'DISCARDED', 'DLQ', 'ENCRYPTED', 'FAILED', 'LEASED', 'LEASE_EXPIRED', 'RECEIVED', 'RELEASED', 'REPLAYED', 'RETRIED', 'WITHDRAWN']
        WHEN 'moves' THEN ARRAY['ATTEMPTED>DELIVERED+1', 'ATTEMPTED>DLQ+2', 'ATTEMPTED>RETRIED+2', 'DELIVERED>RETRIED+2', 'DLQ>DLQ+2', 'DLQ>RETRIED+2', 'ENCRYPTED>DLQ+2', 'ENCRYPTED>LEASED+1', 'LEASED>ATTEMPTED+1', 'LEASED>DLQ+2', 'LEASED>RETRIED+2', 'RECEIVED>ENCRYPTED+1', 'RETRIED>DELIVERED+2', 'RETRIED>DLQ+2', 'RETRIED>LEASED+1', 'RETRIED>RETRIED+2']
    END;
END $$;


-- Whether a delivery may not begin like this.
CREATE FUNCTION webhook_is_illegal_start(state text, seq integer, token bigint, attempts integer, budget_start integer, expiries integer) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE
    AS $$
BEGIN
    RETURN (seq = CASE state WHEN 'RECEIVED' THEN 1 WHEN 'ENCRYPTED' THEN 2 WHEN 'LEASED' THEN 3 END) IS NOT TRUE
        OR token <> (state = 'LEASED')::int
        OR attempts <> 0
        OR budget_start <> 0
        OR expiries <> 0;
END $$;


-- Whether a delivery may not change like this.
CREATE FUNCTION webhook_is_illegal_move(old_state text, new_state text, old_seq integer, new_seq integer, old_token bigint, new_token bigint, old_attempts integer, new_attempts integer, old_worker text, new_worker text, moves text[]) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE
    AS $$
BEGIN
    RETURN (old_state || '>' || new_state || '+' || (new_seq - old_seq)::text <> ALL (moves)
            AND (new_state <> old_state OR new_seq <> old_seq))
        OR new_token <> old_token + (new_state = 'LEASED' AND old_state <> 'LEASED')::int
        OR new_attempts <> old_attempts + (new_state = 'ATTEMPTED' AND old_state <> 'ATTEMPTED')::int
        OR new_worker <> old_worker;
END $$;


-- Raises the error for an illegal move. The triggers' WHEN clauses do the checking.
CREATE FUNCTION webhook_refuse_move() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF fencepost_is_replicating() THEN   -- the publisher has checked it
        RETURN coalesce(NEW, OLD);
    END IF;
    -- The demo invents deliveries that are finished already.
    IF TG_OP = 'INSERT' AND current_setting('fencepost.demo', true) = 'on' AND NEW.worker_id IS NULL
       AND current_setting('role') = (SELECT pg_get_userbyid(c.relowner) FROM pg_catalog.pg_class c WHERE c.oid = TG_RELID) THEN
        RETURN NEW;
    END IF;
    IF TG_OP = 'INSERT' THEN
        RAISE EXCEPTION 'a delivery cannot begin as % (seq %, attempt_count %, fencing_token %)',
            NEW.current_state, NEW.seq, NEW.attempt_count, NEW.fencing_token
            USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
    END IF;
    IF TG_OP = 'DELETE' THEN
        RAISE EXCEPTION 'delivery % is %: only a finished one may be deleted', OLD.id, OLD.current_state
            USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
    END IF;
    RAISE EXCEPTION 'illegal move of delivery %: % -> %, seq % -> %, fencing_token % -> %, attempt_count % -> %, worker_id % -> %',
        OLD.id, OLD.current_state, NEW.current_state, OLD.seq, NEW.seq, OLD.fencing_token, NEW.fencing_token,
        OLD.attempt_count, NEW.attempt_count, coalesce(OLD.worker_id, '-'), coalesce(NEW.worker_id, '-')
        USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
END $$;


-- A subscription's rate limit state. A claim locks the row, so that one worker at a time applies its limits and order.
CREATE TABLE webhook_flows (
    subscription_id uuid NOT NULL,
    version bigint DEFAULT 0 NOT NULL,
    tokens double precision DEFAULT 1 NOT NULL,
    refilled_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
)
WITH (fillfactor='50');
ALTER TABLE ONLY webhook_flows
    ADD CONSTRAINT webhook_flows_pkey PRIMARY KEY (subscription_id);
ALTER TABLE ONLY webhook_flows
    ADD CONSTRAINT webhook_flows_subscription_id_fkey FOREIGN KEY (subscription_id) REFERENCES webhook_subscriptions(id);


-- Keeps a row of webhook_flows for each subscription that has a limit or an order.
CREATE FUNCTION webhook_keep_flow() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF NEW.removed_at IS NULL
       AND (NEW.ordered OR num_nonnulls(NEW.max_in_flight, NEW.rate_limit_per_second,
                                        NEW.customer_max_in_flight, NEW.customer_rate_limit_per_second) > 0) THEN
        INSERT INTO webhook_flows (subscription_id) VALUES (NEW.id) ON CONFLICT (subscription_id) DO NOTHING;
    ELSE
        DELETE FROM webhook_flows WHERE subscription_id = NEW.id;
    END IF;
    IF NEW.ordered AND (TG_OP = 'INSERT' OR NOT OLD.ordered) THEN
        PERFORM pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0));
        UPDATE webhook_deliveries SET is_ordered = true
         WHERE subscription_id = NEW.id AND NOT is_ordered
           AND current_state IN ('ENCRYPTED', 'RETRIED', 'LEASED', 'ATTEMPTED');
    END IF;
    RETURN NULL;
END $$;


-- The same for a tenant, with the subscription after which its next turn starts.
CREATE TABLE webhook_tenant_flows (
    tenant text NOT NULL COLLATE pg_catalog."C",
    version bigint DEFAULT 0 NOT NULL,
    tokens double precision DEFAULT 1 NOT NULL,
    refilled_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    served uuid
)
WITH (fillfactor='50');
ALTER TABLE ONLY webhook_tenant_flows
    ADD CONSTRAINT webhook_tenant_flows_pkey PRIMARY KEY (tenant);
ALTER TABLE ONLY webhook_tenant_flows
    ADD CONSTRAINT webhook_tenant_flows_tenant_fkey FOREIGN KEY (tenant) REFERENCES webhook_tenants(id) ON DELETE CASCADE;


-- Adds that row for a new tenant.
CREATE FUNCTION webhook_add_tenant_flow() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    INSERT INTO webhook_tenant_flows (tenant) VALUES (NEW.id);
    RETURN NULL;
END $$;


-- Encrypted results of transformations, so that retries send the same bytes.
CREATE TABLE webhook_bodies (
    delivery_id uuid NOT NULL,
    event_id uuid NOT NULL,
    content_type text NOT NULL,
    sealed bytea NOT NULL
);
ALTER TABLE ONLY webhook_bodies ALTER COLUMN sealed SET STORAGE EXTERNAL;
ALTER TABLE ONLY webhook_bodies
    ADD CONSTRAINT webhook_bodies_pkey PRIMARY KEY (delivery_id);
CREATE INDEX webhook_bodies_of_event ON webhook_bodies USING btree (event_id);
ALTER TABLE ONLY webhook_bodies
    ADD CONSTRAINT body_of_payload FOREIGN KEY (event_id) REFERENCES webhook_payloads(event_id) ON DELETE CASCADE;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_bodies AS
 SELECT delivery_id,
    event_id,
    content_type,
    sealed
   FROM webhook_bodies r
  WHERE (( SELECT true
           FROM @views@.webhook_deliveries d
          WHERE (d.id = r.delivery_id)) AND (NOT webhook_is_withheld(event_id)));


-- Encrypted responses of receivers; by default only the failures.
CREATE TABLE webhook_responses (
    delivery_id uuid NOT NULL,
    attempt integer NOT NULL,
    sealed bytea NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_responses
    ADD CONSTRAINT webhook_responses_pkey PRIMARY KEY (delivery_id, attempt);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_responses AS
 SELECT delivery_id,
    attempt,
    sealed,
    created_at
   FROM webhook_responses r
  WHERE ( SELECT true
           FROM @views@.webhook_deliveries d
          WHERE (d.id = r.delivery_id));


-- Whether an event type is that of a test, which has one attempt, outside the order, and no effect on health.
CREATE FUNCTION fencepost_is_test(event_type text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT left(event_type, 14) = 'fencepost.test' $$;


-- One row for each start of a worker, with its last heartbeat. Its revision is the newest migration that it knows.
-- Until shares_until, it has a share of the fan-out's buckets.
CREATE TABLE webhook_workers (
    worker_id text NOT NULL,
    node text NOT NULL,
    version text NOT NULL,
    transport text NOT NULL,
    concurrency integer NOT NULL,
    in_flight integer DEFAULT 0 NOT NULL,
    state text DEFAULT 'running'::text NOT NULL,
    started_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    beat_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    attempts_per_minute double precision,
    p95_ms double precision,
    trouble text,
    trouble_since timestamp with time zone,
    clock_ahead double precision,
    key_checks text[],
    revision text,
    conventions jsonb DEFAULT '{}'::jsonb NOT NULL,
    environment text,
    failing_jobs jsonb DEFAULT '{}'::jsonb NOT NULL,
    sends_mail boolean DEFAULT false NOT NULL,
    shares_until timestamp with time zone,
    CONSTRAINT webhook_workers_state_check CHECK ((state = ANY (ARRAY['running'::text, 'draining'::text, 'stopped'::text])))
);
ALTER TABLE ONLY webhook_workers
    ADD CONSTRAINT webhook_workers_pkey PRIMARY KEY (worker_id);
CREATE TRIGGER webhook_workers_admit BEFORE INSERT ON webhook_workers FOR EACH ROW EXECUTE FUNCTION webhook_admit_worker();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_workers AS
 SELECT NULL::text AS worker_id,
    NULL::text AS node,
    NULL::text AS trouble,
    state,
    started_at,
    beat_at
   FROM webhook_workers;


-- Refuses the heartbeats of a worker below serves_from, which then stops claiming.
CREATE FUNCTION webhook_admit_worker() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF NEW.state = 'running' AND coalesce(NEW.revision, '') < (SELECT v.serves_from FROM fencepost_schema_version v) THEN
        RAISE cannot_connect_now USING MESSAGE = format('version %s is too old for this database; upgrade this worker', NEW.version);
    END IF;
    RETURN NEW;
END $$;


-- Rows that the database refused to write. They are retried later, so that the rest of their batch goes on.
CREATE TABLE webhook_refused_rows (
    step text NOT NULL,
    id uuid NOT NULL,
    error text NOT NULL,
    since timestamp with time zone NOT NULL,
    refused_at timestamp with time zone NOT NULL,
    retry_at timestamp with time zone NOT NULL,
    bulk_ids uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    is_locked boolean DEFAULT false NOT NULL
);
ALTER TABLE ONLY webhook_refused_rows
    ADD CONSTRAINT webhook_refused_rows_pkey PRIMARY KEY (step, id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_refused_rows AS
 SELECT step,
    id,
    ''::text AS error,
    since,
    refused_at,
    retry_at,
    '{}'::uuid[] AS bulk_ids,
    is_locked
   FROM webhook_refused_rows r
  WHERE (( SELECT true
           FROM @views@.webhook_deliveries d
          WHERE (d.id = r.id)) OR ( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.id)));
