-- The one table of keys has its final name from here on.
CREATE OR REPLACE FUNCTION fencepost_take_key(
    new_key text, for_tenant text, new_id uuid, new_mac bytea, OUT first_id uuid, OUT first_mac bytea)
    LANGUAGE plpgsql
    AS $$
BEGIN
    LOOP
        INSERT INTO webhook_idempotency_keys (key, tenant, event_id, mac)
        VALUES (new_key, coalesce(for_tenant, ''), new_id, new_mac) ON CONFLICT DO NOTHING;
        EXIT WHEN FOUND;
        SELECT k.event_id, k.mac INTO first_id, first_mac FROM webhook_idempotency_keys k
         WHERE k.key = new_key AND k.tenant = coalesce(for_tenant, '') FOR KEY SHARE;
        EXIT WHEN FOUND;
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) RETURNS boolean
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
SELECT EXISTS (SELECT FROM webhook_idempotency_keys k
                WHERE k.key = idempotency_key AND k.tenant = coalesce(fencepost_tenant(), for_tenant, ''))
$$;
