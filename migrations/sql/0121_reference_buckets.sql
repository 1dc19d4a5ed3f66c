-- In one large index, each new hash lands on another page, and writes that whole page to the WAL. So new hashes go into
-- a small bucket. A search probes every bucket, so old ones are merged: 1 to 256 become -1, the next 256 become -2.

LOCK webhook_references, webhook_reference_hashes;
ALTER TABLE webhook_reference_hashes DROP CONSTRAINT IF EXISTS hash_has_reference;
ALTER TABLE webhook_reference_hashes RENAME TO webhook_hashed_references;
ALTER INDEX webhook_reference_hashes_pkey RENAME TO webhook_hashed_references_pkey;
DROP INDEX webhook_reference_hashes_search;

-- It has no row until bucket 0 is full.
CREATE TABLE webhook_reference_buckets (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    oldest integer NOT NULL DEFAULT 1,
    newest integer NOT NULL DEFAULT 1
);

CREATE FUNCTION webhook_newest_bucket() RETURNS integer
LANGUAGE plpgsql STABLE SET search_path FROM CURRENT AS $$
BEGIN
    RETURN coalesce((SELECT b.newest FROM webhook_reference_buckets b WHERE b.is_only_row), 0);
END $$;

CREATE FUNCTION fencepost_merged_bucket(bucket integer) RETURNS integer
LANGUAGE sql IMMUTABLE PARALLEL SAFE AS $$ SELECT -((bucket + 255) / 256) $$;

ALTER TABLE webhook_hashed_references ALTER bucket SET DEFAULT webhook_newest_bucket();

CREATE VIEW webhook_buckets_in_use AS
SELECT unnest(0 || (SELECT ARRAY(SELECT generate_series(fencepost_merged_bucket(b.newest), -1))
                           || ARRAY(SELECT generate_series(b.oldest, b.newest))
                      FROM webhook_reference_buckets b WHERE b.is_only_row)) AS bucket;

-- Every row meets the condition. It only lets a query for a hash use the index.
CREATE VIEW webhook_reference_hashes AS
SELECT h.hash, h.event_id, h.tenant
  FROM webhook_hashed_references h
 WHERE h.bucket = ANY (ARRAY(SELECT b.bucket FROM webhook_buckets_in_use b));

CREATE FUNCTION webhook_arrange_buckets() RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET enable_sort = off SET jit = off AS $$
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

-- Instead of a foreign key, which runs a query for each new hash and for each deleted reference.
CREATE FUNCTION webhook_delete_hashes() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS $$
BEGIN
    DELETE FROM webhook_hashed_references h WHERE h.event_id = ANY (ARRAY(SELECT r.event_id FROM deleted r));
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_references_hashes AFTER DELETE ON webhook_references REFERENCING OLD TABLE AS deleted
    FOR EACH STATEMENT EXECUTE FUNCTION webhook_delete_hashes();

CREATE OR REPLACE FUNCTION webhook_index_references(
    hash_key uuid, event_ids uuid[], sealed_refs bytea[], missed uuid[], hashed_ids uuid[], hashes uuid[]
) RETURNS void
LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan SET enable_seqscan = off AS $$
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
