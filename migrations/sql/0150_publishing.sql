DROP FUNCTION webhook_publish_calls;
CREATE FUNCTION webhook_publish_calls(
    revision text, known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[],
    content_types text[], idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[],
    tenants text[], refs bytea[], traceparents text[], OUT stamp text, OUT places integer[]) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET lock_timeout TO '20ms'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    most_bytes integer;
    is_served boolean;
    checked uuid;
    checked_tenant text;
    is_allowed boolean;
BEGIN
    places := '{}';
    SELECT concat((SELECT v.version FROM webhook_catalogue_version v),
                  (SELECT sum(hashtext(w.key_checks::text)) FROM webhook_workers w WHERE w.state <> 'stopped')),
           s.max_payload_bytes, revision >= (SELECT v.serves_from FROM fencepost_schema_version v)
      INTO STRICT stamp, most_bytes, is_served FROM webhook_publish_settings s;
    IF stamp IS DISTINCT FROM known_stamp OR NOT is_served THEN
        RETURN;
    END IF;

    -- A loop of small statements, because starting a large one costs more than a lone call's work.
    FOR n IN 1 .. cardinality(event_ids) LOOP
        IF token_ids[n] IS DISTINCT FROM checked THEN
            checked := token_ids[n];
            SELECT k.revoked_at IS NULL AND coalesce(k.expires_at > moment, true), k.tenant INTO is_allowed, checked_tenant
              FROM webhook_api_tokens k WHERE k.id = checked;
        END IF;
        CONTINUE WHEN is_allowed IS NOT TRUE
                   OR checked_tenant IS NOT NULL AND tenants[n] IS DISTINCT FROM checked_tenant
                   OR sizes[n] > most_bytes
                   OR content_types[n] ~ '[^ -~]';   -- it becomes a header
        IF tenants[n] IS NOT NULL THEN
            CONTINUE WHEN fencepost_address_fault(tenants[n], NULL, NULL) IS NOT NULL;
        END IF;
        IF idempotency_keys[n] IS NOT NULL THEN
            INSERT INTO webhook_idempotency_keys (key, tenant, event_id, mac)
            VALUES (idempotency_keys[n], coalesce(tenants[n], ''), event_ids[n], macs[n]) ON CONFLICT DO NOTHING;
            CONTINUE WHEN NOT FOUND;
        END IF;
        places := places || n;
    END LOOP;

    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, tenant,
            traceparent, tracestate, created_at)
    SELECT event_ids[n], event_types[n], content_types[n], sizes[n], idempotency_keys[n], at_node, 'producer', tenants[n],
           left(traceparents[n], 55), nullif(split_part(traceparents[n], E'\n', 2), ''), moment
      FROM unnest(places) n;
    INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT event_ids[n], key_ids[n], payloads[n] FROM unnest(places) n;
    IF num_nonnulls(VARIADIC refs) > 0 THEN
        INSERT INTO webhook_references (event_id, sealed) SELECT event_ids[n], refs[n] FROM unnest(places) n WHERE refs[n] IS NOT NULL;
    END IF;
    INSERT INTO webhook_tenant_outbox (event_id, tenant, created_at) SELECT event_ids[n], tenants[n], moment FROM unnest(places) n;
END
$$;

CREATE OR REPLACE FUNCTION webhook_relay_events(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[],
    key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[],
    sealed_refs bytea[], published_at timestamptz[], traceparents text[]) RETURNS TABLE(place integer,
    is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
#variable_conflict use_variable
DECLARE
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    taken integer[] := ARRAY(SELECT generate_series(1, cardinality(event_ids)));
BEGIN
    FOR place, is_alike, first_mac, refusal IN
        WITH faults AS MATERIALIZED (
            SELECT * FROM (SELECT a.*, fencepost_address_fault(a.tenant, a.subscription, NULL) AS fault
                             FROM (SELECT DISTINCT * FROM unnest(tenants, subscriptions)) a(tenant, subscription) OFFSET 0) a
             WHERE a.fault IS NOT NULL
        ),
        checked AS (
            SELECT r.n, r.key, r.tenant, (SELECT true FROM webhook_events e WHERE e.id = r.id) IS TRUE AS is_stored,
                   coalesce(fencepost_event_fault(r.type, r.content_type, r.key, r.size, max_bytes, false),
                            (SELECT f.fault FROM faults f
                              WHERE (f.tenant, f.subscription) IS NOT DISTINCT FROM (r.tenant, r.subscription))) AS fault
              FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, tenants, subscriptions)
                   WITH ORDINALITY AS r(id, type, content_type, key, size, tenant, subscription, n)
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
    ELSIF cardinality(taken) < cardinality(event_ids) THEN
        SELECT array_agg(event_ids[n]), array_agg(event_types[n]), array_agg(content_types[n]), array_agg(idempotency_keys[n]),
               array_agg(payload_bytes[n]), array_agg(key_ids[n]), array_agg(sealed[n]), array_agg(macs[n]), array_agg(tenants[n]),
               array_agg(subscriptions[n]), array_agg(sealed_refs[n]), array_agg(published_at[n]), array_agg(traceparents[n])
          INTO event_ids, event_types, content_types, idempotency_keys,
               payload_bytes, key_ids, sealed, macs, tenants,
               subscriptions, sealed_refs, published_at, traceparents
          FROM unnest(taken) n;
    END IF;

    FOR place, is_alike, first_mac, refusal IN
        SELECT taken[t.place], t.is_alike, t.first_mac, t.refusal
          FROM fencepost_take_in_for(
                   event_ids, event_types, content_types, idempotency_keys, payload_bytes, '{}', key_ids, sealed,
                   macs, at_node, tenants, subscriptions, '{}', sealed_refs, false, published_at, traceparents) t
         WHERE t.is_duplicate OR t.refusal IS NOT NULL
    LOOP
        IF refusal IS NOT NULL THEN   -- a removal has committed since the check, and nothing was written
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
