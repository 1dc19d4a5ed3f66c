-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- One row for each published event.
--   sealed_by             who encrypts the payload; until the fan-out has, it waits in clear in the outbox
--   only_subscription_id  the event goes to this subscription alone
--   written_in            the publishing transaction, recorded only while somebody listens
--   relayed_at            when it came from a source; created_at is its time in the application
--   payload_digest        tells whether a repeat has the same payload, if SQL published it with an idempotency key
CREATE TABLE webhook_events (
    id uuid NOT NULL,
    event_type text NOT NULL,
    content_type text NOT NULL,
    payload_bytes integer NOT NULL,
    idempotency_key text,
    node text NOT NULL,
    sealed_by text,
    only_subscription_id uuid,
    erased_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    traceparent text,
    tenant text COLLATE pg_catalog."C",
    written_in bigint DEFAULT 
CASE
    WHEN ((pg_sequence_last_value('webhook_listened_until'::regclass))::double precision > date_part('epoch'::text, now())) THEN ((pg_current_xact_id())::text)::bigint
    ELSE NULL::bigint
END,
    relayed_at timestamp with time zone,
    tracestate text,
    payload_digest bigint
);
ALTER TABLE ONLY webhook_events
    ADD CONSTRAINT webhook_events_pkey PRIMARY KEY (id);
CREATE INDEX webhook_events_erased ON webhook_events USING btree (id) WHERE (erased_at IS NOT NULL);
CREATE INDEX webhook_events_misdated ON webhook_events USING btree (created_at) WHERE fencepost_is_misdated(id, created_at);
CREATE INDEX webhook_events_of_tenant ON webhook_events USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_events_own ON webhook_events USING btree (id) WHERE ((tenant IS NULL) AND (event_type ~~ 'fencepost.%'::text));
CREATE INDEX webhook_events_written ON webhook_events USING btree (written_in, id) WHERE (written_in IS NOT NULL);
CREATE TRIGGER webhook_events_references BEFORE UPDATE OF erased_at ON webhook_events FOR EACH ROW EXECUTE FUNCTION webhook_erase_references();
CREATE TRIGGER webhook_events_shared BEFORE UPDATE OF erased_at ON webhook_events FOR EACH ROW WHEN ((fencepost_tenant() IS NOT NULL)) EXECUTE FUNCTION webhook_keep_shared_payload();
CREATE TRIGGER webhook_events_sources AFTER UPDATE OF erased_at ON webhook_events FOR EACH ROW WHEN (((new.erased_at IS NOT NULL) AND (old.erased_at IS NULL))) EXECUTE FUNCTION webhook_queue_source_erasure();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_events AS
 SELECT id,
    event_type,
    content_type,
    payload_bytes,
        CASE
            WHEN ((idempotency_key IS NOT NULL) AND (NOT webhook_is_withheld(id))) THEN idempotency_key
            ELSE NULL::text
        END AS idempotency_key,
    ''::text AS node,
    sealed_by,
    erased_at,
    created_at,
    traceparent,
    tenant,
    only_subscription_id,
    written_in,
    tracestate
   FROM webhook_events e
  WHERE ((tenant = fencepost_tenant()) AND ((only_subscription_id IS NULL) OR ( SELECT true
           FROM @views@.webhook_subscriptions s
          WHERE (s.id = e.only_subscription_id))) AND ((event_type <> ALL (( SELECT webhook_closed_types(fencepost_tenant()) AS webhook_closed_types)::text[])) OR ( SELECT bool_or((d.tenant = e.tenant)) AS bool_or
           FROM webhook_deliveries d
          WHERE (d.event_id = e.id))) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE));


-- Encrypted payloads, kept apart so that lists of events do not read them.
CREATE TABLE webhook_payloads (
    event_id uuid NOT NULL,
    key_id text NOT NULL,
    sealed bytea NOT NULL
)
WITH (toast_tuple_target='4064');
ALTER TABLE ONLY webhook_payloads ALTER COLUMN sealed SET STORAGE EXTERNAL;
ALTER TABLE ONLY webhook_payloads
    ADD CONSTRAINT webhook_payloads_pkey PRIMARY KEY (event_id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_payloads AS
 SELECT event_id,
    key_id,
        CASE
            WHEN (NOT webhook_is_withheld(event_id)) THEN sealed
            ELSE NULL::bytea
        END AS sealed
   FROM webhook_payloads r
  WHERE ( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id));


-- An event's references, such as an order number: in clear from SQL until fan-out, otherwise encrypted.
CREATE TABLE webhook_references (
    event_id uuid NOT NULL,
    clear jsonb,
    sealed bytea,
    retry_at timestamp with time zone,
    CONSTRAINT clear_or_sealed CHECK (((clear IS NULL) <> (sealed IS NULL)))
);
ALTER TABLE ONLY webhook_references
    ADD CONSTRAINT webhook_references_pkey PRIMARY KEY (event_id);
CREATE INDEX webhook_references_missed ON webhook_references USING btree (retry_at) WHERE (retry_at IS NOT NULL);
CREATE TRIGGER webhook_references_hashes AFTER DELETE ON webhook_references REFERENCING OLD TABLE AS deleted FOR EACH STATEMENT EXECUTE FUNCTION webhook_delete_hashes();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_references AS
 SELECT event_id,
    clear,
    sealed,
    retry_at
   FROM webhook_references r
  WHERE (( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id)) AND (NOT webhook_is_withheld(event_id)));


-- Keyed hashes for the search, two for each reference: of "4711" and of "order:4711".
CREATE TABLE webhook_hashed_references (
    hash uuid CONSTRAINT webhook_reference_hashes_hash_not_null NOT NULL,
    event_id uuid CONSTRAINT webhook_reference_hashes_event_id_not_null NOT NULL,
    tenant text COLLATE pg_catalog."C",
    bucket integer DEFAULT webhook_newest_bucket() CONSTRAINT webhook_reference_hashes_bucket_not_null NOT NULL
);
ALTER TABLE ONLY webhook_hashed_references
    ADD CONSTRAINT webhook_hashed_references_pkey PRIMARY KEY (event_id, hash);
CREATE INDEX webhook_hashed_references_search ON webhook_hashed_references USING btree (bucket, hash, tenant, event_id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_hashed_references AS
 SELECT hash,
    event_id,
    tenant,
    bucket
   FROM webhook_hashed_references r
  WHERE ((tenant = fencepost_tenant()) AND ( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id)) AND (NOT webhook_is_withheld(event_id)));


-- The same without their buckets. Search here: the view names each bucket, as the index requires.
CREATE VIEW webhook_reference_hashes AS
 SELECT hash,
    event_id,
    tenant
   FROM webhook_hashed_references h
  WHERE (bucket = ANY (ARRAY( SELECT b.bucket
           FROM webhook_buckets_in_use b)));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_reference_hashes AS
 SELECT hash,
    event_id,
    tenant
   FROM ( SELECT webhook_reference_hashes.hash,
            webhook_reference_hashes.event_id,
            webhook_reference_hashes.tenant
           FROM webhook_reference_hashes
          WHERE (webhook_reference_hashes.tenant = fencepost_tenant())
          ORDER BY webhook_reference_hashes.event_id DESC) r
  WHERE (( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id)) AND (NOT webhook_is_withheld(event_id)));


-- Every bucket that may have hashes.
CREATE VIEW webhook_buckets_in_use AS
 SELECT unnest((0 || ( SELECT (ARRAY( SELECT generate_series(fencepost_merged_bucket(b.newest), '-1'::integer) AS generate_series) || ARRAY( SELECT generate_series(b.oldest, b.newest) AS generate_series))
           FROM webhook_reference_buckets b
          WHERE b.is_only_row))) AS bucket;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_buckets_in_use AS
 SELECT bucket
   FROM webhook_buckets_in_use;


-- The range of buckets that are not merged yet. Bucket 0 is never merged, and there is no row until it is full.
CREATE TABLE webhook_reference_buckets (
    is_only_row boolean DEFAULT true NOT NULL,
    oldest integer DEFAULT 1 NOT NULL,
    newest integer DEFAULT 1 NOT NULL,
    CONSTRAINT webhook_reference_buckets_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_reference_buckets
    ADD CONSTRAINT webhook_reference_buckets_pkey PRIMARY KEY (is_only_row);


-- The bucket for new hashes. It is small, so they change few pages of the index.
CREATE FUNCTION webhook_newest_bucket() RETURNS integer
    LANGUAGE plpgsql STABLE
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN coalesce((SELECT b.newest FROM webhook_reference_buckets b WHERE b.is_only_row), 0);
END $$;


-- The bucket into which another is merged: -1 for 1 to 256, -2 for the next 256, and so on.
CREATE FUNCTION fencepost_merged_bucket(bucket integer) RETURNS integer
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT -((bucket + 255) / 256) $$;


-- Begins a new bucket if the newest is full, and merges a batch of old hashes. Returns whether to go on.
CREATE FUNCTION webhook_arrange_buckets() RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    bucket_rows CONSTANT integer := 16384;
    batch_rows CONSTANT integer := 4000;
    -- The newest buckets are not merged, since an open transaction may still add to one that has just been closed.
    spared CONSTANT integer := 64;
    filling integer;
    merging integer;
BEGIN
    IF NOT pg_try_advisory_xact_lock(hashtextextended('webhook_arrange_buckets', 0)) THEN
        RETURN false;
    END IF;
    filling := webhook_newest_bucket();
    PERFORM FROM webhook_hashed_references h WHERE h.bucket = filling ORDER BY h.hash OFFSET bucket_rows - 1 LIMIT 1;
    IF FOUND THEN
        INSERT INTO webhook_reference_buckets DEFAULT VALUES
            ON CONFLICT (is_only_row) DO UPDATE SET newest = filling + 1;
    END IF;

    -- Wait for a whole group. Merged in one run, its pages are written whole after only a few checkpoints.
    SELECT b.oldest INTO merging FROM webhook_reference_buckets b
     WHERE b.is_only_row AND fencepost_merged_bucket(b.newest - spared) < fencepost_merged_bucket(b.oldest);
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    UPDATE webhook_hashed_references h SET bucket = fencepost_merged_bucket(merging)
     WHERE h.ctid = ANY (ARRAY(SELECT m.ctid FROM webhook_hashed_references m WHERE m.bucket = merging
                                ORDER BY m.hash LIMIT batch_rows FOR NO KEY UPDATE SKIP LOCKED));
    IF FOUND THEN
        RETURN true;
    END IF;
    PERFORM FROM webhook_hashed_references h WHERE h.bucket = merging ORDER BY h.hash LIMIT 1;
    IF FOUND THEN
        RETURN false;   -- a locked row is left, so searches must still probe this bucket
    END IF;
    UPDATE webhook_reference_buckets b SET oldest = merging + 1 WHERE b.is_only_row;
    RETURN true;
END $$;


-- Deletes the hashes of deleted references.
CREATE FUNCTION webhook_delete_hashes() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
BEGIN
    DELETE FROM webhook_hashed_references h WHERE h.event_id = ANY (ARRAY(SELECT r.event_id FROM deleted r));
    RETURN NULL;
END $$;


-- The keys of those hashes, encrypted with the payload keys so that a rotation changes no hash.
CREATE TABLE webhook_reference_keys (
    id uuid NOT NULL,
    sealed bytea NOT NULL
);
ALTER TABLE ONLY webhook_reference_keys
    ADD CONSTRAINT webhook_reference_keys_pkey PRIMARY KEY (id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_reference_keys AS
 SELECT id,
    sealed
   FROM webhook_reference_keys;


-- Stores references that a worker has encrypted, and their hashes. Those that it missed for lack of a key are tried again.
CREATE FUNCTION webhook_index_references(hash_key uuid, event_ids uuid[], sealed_refs bytea[], missed uuid[], hashed_ids uuid[], hashes uuid[]) RETURNS void
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    filling CONSTANT integer := webhook_newest_bucket();
BEGIN
    -- A restore can take away a key that a worker remembers, and no search would find its hashes.
    PERFORM FROM webhook_reference_keys k WHERE k.id = hash_key;
    IF NOT FOUND THEN
        RAISE foreign_key_violation USING MESSAGE = 'the key of the references'' hashes is not in the database';
    END IF;
    IF cardinality(event_ids) > 0 THEN
        UPDATE webhook_references r
           SET clear = NULL, sealed = coalesce(i.sealed, r.sealed),
               retry_at = CASE WHEN r.event_id = ANY (missed) THEN fencepost_now() + interval '1 minute' END
          FROM (SELECT unnest(event_ids), unnest(sealed_refs)) AS i(event_id, sealed)
         WHERE r.event_id = ANY (ARRAY[i.event_id]);   -- unlike "=", this rules out a join that reads the whole table
    END IF;
    -- The caller has locked each event's outbox row or its references, so no erasure can come in between.
    INSERT INTO webhook_hashed_references (bucket, hash, event_id, tenant)
    SELECT filling, h.hash, h.event_id, (SELECT e.tenant FROM webhook_events e WHERE e.id = h.event_id)
      FROM (SELECT unnest(hashes), unnest(hashed_ids)) AS h(hash, event_id)
        ON CONFLICT DO NOTHING;
END $$;


-- Deletes an event's references when it is erased. Skips the erasure if the event is not fanned out yet.
CREATE FUNCTION webhook_erase_references() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF EXISTS (SELECT FROM webhook_tenant_outbox o WHERE o.event_id = NEW.id) THEN
        RETURN NULL;   -- refused: fan-out would store its payload again
    END IF;
    DELETE FROM webhook_references r WHERE r.event_id = NEW.id;
    NEW.payload_digest := NULL;
    RETURN NEW;
END $$;


-- Keeps a tenant from erasing a payload that a delivery to a subscription for every tenant still needs.
CREATE FUNCTION webhook_keep_shared_payload() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF (SELECT bool_or(d.current_state <> 'DELIVERED' AND d.discarded_at IS NULL)
          FROM (SELECT * FROM webhook_deliveries WHERE event_id = NEW.id AND tenant IS NULL ORDER BY id FOR SHARE) d) THEN
        RAISE object_in_use USING MESSAGE = format('Event %s is still needed; nothing was erased. Try again later.', NEW.id);
    END IF;
    RETURN NEW;
END $$;


-- Until when, in Unix time, events record written_in. A sequence, because older snapshots must see it too.
CREATE SEQUENCE webhook_listened_until
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;


-- Keeps events recording written_in for a day, and returns the last transaction that a poll of `fencepost listen` reads.
CREATE FUNCTION webhook_listen(p_from bigint, p_xmax bigint) RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    v_until bigint := date_part('epoch', now() + interval '24 hours');
BEGIN
    IF (SELECT last_value FROM webhook_listened_until) < v_until THEN
        PERFORM setval('webhook_listened_until', v_until + 3600);
    END IF;
    IF p_from IS NULL THEN
        RETURN (SELECT max(written_in) FROM webhook_events WHERE written_in < p_xmax);
    END IF;
    RETURN (SELECT max(written_in)
              FROM (SELECT written_in FROM webhook_events WHERE written_in >= p_from AND written_in < p_xmax
                     ORDER BY written_in LIMIT 20000) e);
END $$;
