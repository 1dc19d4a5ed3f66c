-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The databases whose outbox tables are relayed, each with its lease and its holder's last report.
--   caught_up_at  the last read that left no row behind; no later row is taken for older
--   clock_ahead   of the source's clock at that read, in seconds
--   reader_since  since when it reads its table, in ms on the source's clock; valid for the database and table in reader
--   deletions     by fencing token, the table's count of deleted rows when that holder stopped
--   shared_at     when another reader of its table was last noticed
--   checkpoint    where the next holder starts, so that it need not scan the kept rows
CREATE TABLE webhook_sources (
    id uuid NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    url_sealed bytea NOT NULL,
    address text NOT NULL,
    outbox_schema text NOT NULL,
    keep_seconds integer NOT NULL,
    paused_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    worker_id text,
    fencing_token bigint DEFAULT 0 NOT NULL,
    lease_expires_at timestamp with time zone,
    problem text,
    backlog bigint,
    lag_seconds double precision DEFAULT 0 NOT NULL,
    read_at timestamp with time zone,
    caught_up_at timestamp with time zone,
    clock_ahead double precision,
    checkpoint jsonb,
    warnings text[] DEFAULT '{}'::text[] NOT NULL,
    reader text,
    reader_since bigint,
    deletions jsonb,
    shared_at timestamp with time zone
);
ALTER TABLE ONLY webhook_sources
    ADD CONSTRAINT source_name_is_unique UNIQUE (name);
ALTER TABLE ONLY webhook_sources
    ADD CONSTRAINT webhook_sources_pkey PRIMARY KEY (id);


-- What this database knows of each source.
--   fencing_token  the highest that it has seen
--   server         the run of the server in which the source's kept rows were last checked
--   relayed_at     its last batch; after a restart, rows that were kept later are relayed again
CREATE TABLE webhook_source_marks (
    source_id uuid NOT NULL,
    fencing_token bigint NOT NULL,
    server text,
    relayed_at timestamp with time zone
);
ALTER TABLE ONLY webhook_source_marks
    ADD CONSTRAINT webhook_source_marks_pkey PRIMARY KEY (source_id);


-- The removed tenants and erased events whose rows a source may still have.
CREATE TABLE webhook_source_erasures (
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    source text NOT NULL COLLATE pg_catalog."C",
    tenant text COLLATE pg_catalog."C",
    event uuid,
    idempotency_key text,
    queued_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_source_erasures
    ADD CONSTRAINT webhook_source_erasures_pkey PRIMARY KEY (id);
CREATE INDEX webhook_source_erasures_of_source ON webhook_source_erasures USING btree (source, tenant);


-- Adds a removed tenant for every source, or an erased event for the source that it came from.
CREATE FUNCTION webhook_queue_source_erasure() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $_$
BEGIN
    IF TG_TABLE_NAME = 'webhook_tenants' THEN
        INSERT INTO webhook_source_erasures (source, tenant) SELECT s.name, NEW.id FROM webhook_sources s;
    ELSIF NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.event_id = NEW.id) THEN   -- or its tenant's entry covers it
        -- Any source may keep a row that repeats a key. A node knows the event's own source by name, and the others by id.
        INSERT INTO webhook_source_erasures (source, tenant, event, idempotency_key)
        SELECT s.source, NEW.tenant, NEW.id, OLD.idempotency_key
          FROM (SELECT substring(NEW.node FROM '[a-z0-9_-]*$') WHERE NEW.relayed_at IS NOT NULL
                UNION ALL
                SELECT m.source_id::text FROM webhook_source_marks m WHERE OLD.idempotency_key <> NEW.id::text) s(source);
    END IF;
    RETURN NULL;
END $_$;


-- The rows that could not become events, under the ids that their events would have had.
--   state        refused, retrying or discarded
--   mac          recognises the row, also after a discard
--   original_id  the event id that it came with, if other content had that
--   left_row_id  the row's id in its source, if it was too large to copy
CREATE TABLE webhook_source_refusals (
    id uuid NOT NULL,
    source_id uuid NOT NULL,
    state text NOT NULL,
    tenant text COLLATE pg_catalog."C",
    event_type text,
    code text NOT NULL,
    reason text NOT NULL,
    sealed bytea,
    left_row_id bigint,
    published_at timestamp with time zone NOT NULL,
    refused_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    mac bytea,
    original_id uuid
);
ALTER TABLE ONLY webhook_source_refusals ALTER COLUMN sealed SET STORAGE EXTERNAL;
ALTER TABLE ONLY webhook_source_refusals
    ADD CONSTRAINT webhook_source_refusals_pkey PRIMARY KEY (id);
CREATE INDEX webhook_source_refusals_left ON webhook_source_refusals USING btree (source_id) WHERE (left_row_id IS NOT NULL);
CREATE INDEX webhook_source_refusals_of_source ON webhook_source_refusals USING btree (source_id, state, published_at);
CREATE INDEX webhook_source_refusals_of_tenant ON webhook_source_refusals USING btree (tenant) WHERE (state <> 'discarded'::text);
ALTER TABLE ONLY webhook_source_refusals
    ADD CONSTRAINT refusal_of_source FOREIGN KEY (source_id) REFERENCES webhook_sources(id) ON DELETE CASCADE;


-- Publishes a source's rows, except those whose ids are taken. Returns those, the refused ones and the repeated keys.
CREATE FUNCTION webhook_relay_events(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], sealed_refs bytea[], published_at timestamp with time zone[], traceparents text[]) RETURNS TABLE(place integer, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
#variable_conflict use_variable
DECLARE
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    refusals CONSTANT text[] := fencepost_address_faults(tenants, subscriptions, NULL);
    taken integer[] := ARRAY(SELECT generate_series(1, cardinality(event_ids)));
BEGIN
    FOR place, is_alike, first_mac, refusal IN
        WITH checked AS (
            SELECT r.n, r.key, r.tenant, (SELECT true FROM webhook_events e WHERE e.id = r.id) IS TRUE AS is_stored,
                   coalesce(fencepost_event_fault(r.type, r.content_type, r.key, r.size, max_bytes, false), refusals[r.n]) AS fault
              FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, tenants)
                   WITH ORDINALITY AS r(id, type, content_type, key, size, tenant, n)
            OFFSET 0
        )
        SELECT c.n, c.is_stored, (SELECT k.mac FROM webhook_idempotency_keys k WHERE k.key = c.key AND k.tenant = c.tenant),
               CASE WHEN NOT c.is_stored THEN c.fault END
          FROM checked c WHERE c.is_stored OR c.fault IS NOT NULL
    LOOP
        taken := array_remove(taken, place);
        RETURN NEXT;
    END LOOP;
    IF taken = '{}' THEN
        RETURN;
    END IF;

    FOR place, is_alike, first_mac, refusal IN
        SELECT t.place, t.is_alike, t.first_mac, t.refusal
          FROM fencepost_publish_batch(
                   event_ids, event_types, content_types, idempotency_keys, payload_bytes, key_ids, sealed, macs, at_node,
                   tenants, sealed_refs, subscriptions, taken, traceparents, published_at) t
         WHERE t.is_duplicate OR t.refusal IS NOT NULL
    LOOP
        IF refusal IS NOT NULL THEN   -- a removal has committed since the check, and nothing was written
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
