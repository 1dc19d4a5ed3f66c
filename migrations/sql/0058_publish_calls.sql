-- Publishes the events of unrelated HTTP calls, which the dashboard has validated, and returns their places in the arrays.
-- It skips any that needs another answer than "new event": the dashboard then publishes that one in the ordinary way.
-- For the same reason it fails rather than wait for a lock, such as another transaction's idempotency key.
--
-- The stamp changes with the catalogue and the workers' keys. If the caller's is out of date, nothing is published.
CREATE OR REPLACE FUNCTION webhook_publish_calls(
    known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[], content_types text[],
    idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[], tenants text[], refs bytea[],
    traceparents text[], OUT stamp text, OUT places integer[])
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET lock_timeout = '20ms'
    SET plan_cache_mode = force_generic_plan
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    most_bytes integer;
    checked uuid;
    checked_tenant text;
    is_allowed boolean;
    plain integer[];   -- those that version 0.2 fans out correctly
    others integer[];
BEGIN
    places := '{}';
    SELECT concat((SELECT v.version FROM webhook_catalogue_version v),
                  (SELECT sum(hashtext(w.key_checks::text)) FROM webhook_workers w WHERE w.state <> 'stopped')),
           s.max_payload_bytes
      INTO STRICT stamp, most_bytes FROM webhook_publish_settings s;
    IF stamp IS DISTINCT FROM known_stamp THEN
        RETURN;
    END IF;
    IF EXISTS (SELECT FROM webhook_nodes) THEN
        IF EXISTS (SELECT FROM webhook_holds h WHERE h.kind = 'token') THEN   -- this node's copy of a token is out of date
            RETURN;
        END IF;
    END IF;

    -- A loop of small statements, because starting a large one costs more than a lone call's work.
    FOR n IN 1 .. cardinality(event_ids) LOOP
        IF token_ids[n] IS DISTINCT FROM checked THEN
            checked := token_ids[n];
            SELECT k.revoked_at IS NULL AND coalesce(k.expires_at > moment, true), k.tenant INTO is_allowed, checked_tenant
              FROM webhook_api_tokens k WHERE k.id = checked;
            IF NOT FOUND THEN
                SELECT k.revoked_at IS NULL AND coalesce(k.expires_at > moment, true), k.tenant INTO is_allowed, checked_tenant
                  FROM webhook_tenant_tokens k WHERE k.id = checked;
            END IF;
        END IF;
        CONTINUE WHEN is_allowed IS NOT TRUE
                   OR checked_tenant IS NOT NULL AND tenants[n] IS DISTINCT FROM checked_tenant
                   OR sizes[n] > most_bytes
                   OR content_types[n] ~ '[^ -~]';   -- it becomes a header
        IF tenants[n] IS NOT NULL THEN
            PERFORM FROM webhook_tenants t WHERE t.id = tenants[n] AND t.removed_at IS NOT NULL;
            CONTINUE WHEN FOUND;
        END IF;
        IF idempotency_keys[n] IS NOT NULL THEN
            IF tenants[n] IS NULL THEN
                INSERT INTO webhook_idempotency_keys (key, event_id, mac)
                VALUES (idempotency_keys[n], event_ids[n], macs[n]) ON CONFLICT DO NOTHING;
            ELSE
                INSERT INTO webhook_tenant_idempotency_keys (key, tenant, event_id, mac)
                VALUES (idempotency_keys[n], tenants[n], event_ids[n], macs[n]) ON CONFLICT DO NOTHING;
            END IF;
            CONTINUE WHEN NOT FOUND;
        END IF;
        places := places || n;
        IF tenants[n] IS NULL AND refs[n] IS NULL THEN
            plain := plain || n;
        ELSE
            others := others || n;
        END IF;
    END LOOP;

    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, tenant, traceparent, created_at)
    SELECT event_ids[n], event_types[n], content_types[n], sizes[n], idempotency_keys[n], at_node, 'producer', tenants[n],
           left(traceparents[n], 55), moment
      FROM unnest(places) n;
    INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT event_ids[n], key_ids[n], payloads[n] FROM unnest(places) n;
    IF num_nonnulls(VARIADIC refs) > 0 THEN
        INSERT INTO webhook_references (event_id, sealed) SELECT event_ids[n], refs[n] FROM unnest(others) n WHERE refs[n] IS NOT NULL;
    END IF;
    IF plain IS NOT NULL THEN
        INSERT INTO webhook_outbox (event_id, created_at) SELECT event_ids[n], moment FROM unnest(plain) n;
    END IF;
    IF others IS NOT NULL THEN
        INSERT INTO webhook_tenant_outbox (event_id, tenant, created_at) SELECT event_ids[n], tenants[n], moment FROM unnest(others) n;
    END IF;
END
$$;
