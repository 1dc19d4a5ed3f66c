-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Encryption keys, wrapped by AWS KMS. None is ever deleted, since a backup may need it.
CREATE TABLE webhook_wrapped_keys (
    id text NOT NULL,
    purpose text NOT NULL,
    number integer NOT NULL,
    kms_key text NOT NULL,
    wrapped bytea NOT NULL,
    rotated_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    CONSTRAINT webhook_wrapped_keys_id_check CHECK ((id ~ '^[A-Za-z0-9_-]{1,32}$'::text)),
    CONSTRAINT webhook_wrapped_keys_purpose_check CHECK ((purpose = ANY (ARRAY['payloads'::text, 'endpoints'::text])))
);
ALTER TABLE ONLY webhook_wrapped_keys
    ADD CONSTRAINT webhook_wrapped_keys_pkey PRIMARY KEY (id);
ALTER TABLE ONLY webhook_wrapped_keys
    ADD CONSTRAINT webhook_wrapped_keys_purpose_number_key UNIQUE (purpose, number);


-- Returns the wrapped payload keys to producers, which must not see those of endpoints.
CREATE FUNCTION webhook_payload_keys() RETURNS TABLE(id text, number integer, kms_key text, wrapped bytea)
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
SELECT k.id, k.number, k.kms_key, k.wrapped
  FROM webhook_wrapped_keys k
 WHERE k.purpose = 'payloads'
 ORDER BY k.number DESC
$$;


-- Returns which keys each running worker has, and the one that reported last.
CREATE FUNCTION webhook_worker_keys() RETURNS TABLE(key_checks text[])
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
SELECT w.key_checks FROM webhook_workers w
 WHERE w.state <> 'stopped' AND w.beat_at > fencepost_now() - interval '5 minutes'
UNION ALL
(SELECT w.key_checks FROM webhook_workers w ORDER BY w.beat_at DESC LIMIT 1)
$$;
