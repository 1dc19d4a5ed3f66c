-- NULL until somebody chooses, which counts as off.
ALTER TABLE webhook_publish_settings ADD COLUMN compress boolean;

CREATE FUNCTION webhook_is_compressing() RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN (SELECT s.compress FROM webhook_publish_settings s) IS TRUE;
END $$;

CREATE OR REPLACE FUNCTION fencepost_sealing_fault(payload_bytes integer, key_id text, sealed bytea) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    AS $$
BEGIN
    IF key_id IS NULL OR sealed IS NULL THEN
        RETURN 'key_id and sealed must not be null';
    ELSIF octet_length(key_id) > 32 OR key_id !~ '^[A-Za-z0-9_-]+$' THEN
        RETURN 'key_id must be 1 to 32 letters, digits, _ and -';
    -- A compressed payload unpacks to no more than the size in its header: see fencepost/encryption/sealing.py.
    ELSIF substring(sealed FOR 1) = decode('02', 'hex') AND octet_length(sealed) BETWEEN 6 AND payload_bytes + 1024 THEN
        IF substring(sealed FROM 67 + get_byte(sealed, 5) FOR 4) <> int4send(payload_bytes) THEN
            RETURN 'sealed must unpack to the size of the payload';
        END IF;
    -- Sealing adds little: what is stored is about as long as was claimed.
    ELSIF octet_length(sealed) NOT BETWEEN payload_bytes AND payload_bytes + 1024 THEN
        RETURN 'sealed must be as long as the payload and what sealing adds to it';
    END IF;
    RETURN NULL;
END $$;

-- MAIN compresses a row of over 2 kB, and keeps it out of the TOAST table if it fits on a page.
DO $$
BEGIN
    ALTER TABLE webhook_outbox
        ALTER payload SET COMPRESSION lz4, ALTER payload SET STORAGE MAIN, RESET (toast_tuple_target);
    ALTER TABLE webhook_tenant_outbox
        ALTER payload SET COMPRESSION lz4, ALTER payload SET STORAGE MAIN, RESET (toast_tuple_target);
EXCEPTION WHEN feature_not_supported THEN
    -- This server was built without lz4. pglz is slower, so keep the target of 4 kB, below which it does not pay.
    ALTER TABLE webhook_outbox ALTER payload SET STORAGE MAIN;
    ALTER TABLE webhook_tenant_outbox ALTER payload SET STORAGE MAIN;
END $$;
