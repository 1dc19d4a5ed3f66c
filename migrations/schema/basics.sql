-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The schema's revision. Workers and dashboards that need a revision below serves_from do not work on it.
CREATE TABLE fencepost_schema_version (
    version_num character varying(32) DEFAULT '0150'::character varying NOT NULL,
    serves_from character varying(32) DEFAULT '0150'::character varying NOT NULL
);
ALTER TABLE ONLY fencepost_schema_version
    ADD CONSTRAINT fencepost_schema_version_pkc PRIMARY KEY (version_num);

-- What a tenant sees of it.
CREATE VIEW @views@.fencepost_schema_version AS
 SELECT version_num,
    serves_from
   FROM fencepost_schema_version;


-- Raises an error for a revision below serves_from. A dashboard calls it whenever it looks up a token or a session.
CREATE FUNCTION fencepost_require_served(revision text) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    IF revision < (SELECT v.serves_from FROM fencepost_schema_version v) THEN
        RAISE undefined_object USING MESSAGE = format('this schema does not serve revision %s', revision);
    END IF;
    RETURN true;
END $$;


-- Returns clock_timestamp() as a STABLE function, so that PostgreSQL can inline fencepost_now.
CREATE FUNCTION fencepost_stable_clock() RETURNS timestamp with time zone
    LANGUAGE plpgsql STABLE PARALLEL SAFE
    AS $$
BEGIN
    RETURN pg_catalog.clock_timestamp();
END $$;


-- The clock of all leases, due times and signatures.
CREATE FUNCTION fencepost_now() RETURNS timestamp with time zone
    LANGUAGE sql STABLE PARALLEL SAFE
    RETURN fencepost_stable_clock();
COMMENT ON FUNCTION fencepost_now() IS 'The only clock. STABLE so that it may be an index condition; statements take it once, in a CTE.';


-- Returns a UUIDv7, which PostgreSQL lacks before version 18.
CREATE FUNCTION fencepost_uuid7(at timestamp with time zone) RETURNS uuid
    LANGUAGE sql PARALLEL SAFE
    RETURN (((lpad(to_hex((((date_part('epoch'::text, at) * '1000000'::double precision))::bigint / '1000'::bigint)), 12, '0'::text) || '7'::text) || "right"((gen_random_uuid())::text, 21)))::uuid;


-- Returns the smallest UUIDv7 of a moment, to select ids by time.
CREATE FUNCTION fencepost_uuid7_floor(at timestamp with time zone) RETURNS uuid
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
    SELECT (encode(substring(int8send(floor(extract(epoch FROM at) * 1000)::bigint) FROM 3), 'hex')
            || repeat('0', 20))::uuid
    $$;


-- Whether a text is valid as a tenant's id or a reference, in any server encoding.
CREATE FUNCTION fencepost_is_short_text(value text) RETURNS boolean
    LANGUAGE sql STABLE PARALLEL SAFE
    AS $_$
SELECT CASE WHEN value COLLATE "C" ~ '^[!-~]+$' THEN octet_length(value) <= 128
            ELSE btrim(value) <> '' AND length(convert_to(value, 'UTF8'), 'UTF8') <= 128
                 AND encode(convert_to(value, 'UTF8'), 'hex') !~ '^(?:..)*(?:[01]|7f|c2[89]|e280a[89a-e]|e281a[6-9])' END $_$;


-- Turns synchronous_commit on for this transaction if it is off, so that nothing is acknowledged before it is on disk.
CREATE FUNCTION webhook_commit_durably() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM pg_catalog.set_config('synchronous_commit', 'on', true);
    RETURN NULL;
END $$;


-- Whether logical replication is applying this change.
CREATE FUNCTION fencepost_is_replicating() RETURNS boolean
    LANGUAGE sql
    AS $$ SELECT current_setting('session_replication_role') = 'replica' AND current_query() IS NULL $$;


-- Keeps a sequence ahead of the rows that a subscriber receives, since logical replication leaves sequences out.
CREATE FUNCTION webhook_follow_sequence() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    counter CONSTANT regclass := TG_ARGV[0];
    used bigint;
BEGIN
    IF TG_TABLE_NAME = 'webhook_deliveries' THEN
        used := NEW.position;
    ELSE
        used := NEW.id;
    END IF;
    IF fencepost_is_replicating() AND used > coalesce(pg_sequence_last_value(counter), 0) THEN
        -- Tables that share a sequence are copied in parallel.
        PERFORM pg_advisory_lock(counter::oid::integer, 0);
        PERFORM setval(counter, greatest(used, pg_sequence_last_value(counter)));
        PERFORM pg_advisory_unlock(counter::oid::integer, 0);
    END IF;
    RETURN NULL;
END $$;
