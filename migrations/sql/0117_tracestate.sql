-- Every event pays for the default, so it only keeps out what is not ASCII, and cuts off just past the limit.
-- fencepost/traces.py checks the length and the entries before they are sent.
ALTER TABLE webhook_events ADD COLUMN tracestate text;
ALTER TABLE webhook_events ALTER COLUMN tracestate SET DEFAULT
    substring(left(current_setting('fencepost.tracestate', true), 8193) FROM E'^[\\t -~]+$');

-- Both functions keep their arguments for running programs: an element of traceparents may have a second line, the tracestate.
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
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, tenant,
            traceparent, tracestate, created_at)
    SELECT event_ids[n], event_types[n], content_types[n], sizes[n], idempotency_keys[n], at_node, 'producer', tenants[n],
           left(traceparents[n], 55), nullif(split_part(traceparents[n], E'\n', 2), ''), moment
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

CREATE OR REPLACE FUNCTION fencepost_take_in_for(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[],
    key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], clear_refs jsonb[],
    sealed_refs bytea[], is_test boolean DEFAULT false,
    published_at timestamptz[] DEFAULT NULL, traceparents text[] DEFAULT NULL)
RETURNS TABLE (place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
LANGUAGE plpgsql SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan AS $$
#variable_conflict use_variable
DECLARE
    total CONSTANT integer := greatest(cardinality(event_ids), cardinality(event_types), cardinality(content_types),
                                       cardinality(idempotency_keys), cardinality(payload_bytes), cardinality(clear),
                                       cardinality(key_ids), cardinality(sealed), 0);
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    has_refs CONSTANT boolean := num_nonnulls(VARIADIC clear_refs) > 0 OR num_nonnulls(VARIADIC sealed_refs) > 0;
    -- These go into webhook_outbox.
    are_plain CONSTANT boolean := bound IS NULL AND coalesce(num_nonnulls(VARIADIC tenants), 0) = 0
        AND (is_test OR num_nonnulls(VARIADIC subscriptions) = 0) AND NOT has_refs;
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    moment CONSTANT timestamptz := fencepost_now();
    fault text;
    n integer;
    earlier record;
    first_ids uuid[] := event_ids;   -- for each event, the one that owns its key
    first_macs bytea[];
    fresh integer[];                 -- the places of those that are no duplicates
BEGIN
    FOR n IN 1 .. total LOOP
        fault := coalesce(
            CASE WHEN event_ids[n] IS NULL THEN 'event_id must not be null' END,
            fencepost_event_fault(event_types[n], content_types[n], idempotency_keys[n], payload_bytes[n], max_bytes, is_test),
            CASE WHEN clear[n] IS NULL THEN fencepost_sealing_fault(payload_bytes[n], key_ids[n], sealed[n])
                 ELSE fencepost_json_fault(clear[n], content_types[n]) END);
        IF fault IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
                MESSAGE = fault || CASE WHEN cardinality(event_ids) > 1 THEN format(' (event %s)', n) ELSE '' END;
        END IF;
    END LOOP;
    fault := fencepost_node_fault(at_node);
    IF are_plain IS NOT TRUE THEN
        fault := coalesce(
            fault,
            CASE WHEN cardinality(tenants) IS DISTINCT FROM cardinality(event_ids) THEN 'tenants must have one element for each event' END,
            (SELECT max(fencepost_sealed_refs_fault(r)) FROM unnest(sealed_refs) r));
    END IF;
    IF fault IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
    END IF;
    IF are_plain IS NOT TRUE THEN
        RETURN QUERY SELECT r.place, NULL::uuid, false, false, NULL::bytea, r.refusal FROM webhook_publish_refusal(tenants, subscriptions) r;
        IF FOUND THEN
            RETURN;
        END IF;
        tenants := array_replace(tenants, NULL, bound);
    END IF;

    -- One order for all batches, so that two of them never deadlock.
    FOR n IN SELECT k FROM generate_series(1, total) k WHERE idempotency_keys[k] IS NOT NULL
              ORDER BY tenants[k] IS NOT NULL, idempotency_keys[k], tenants[k], k LOOP
        earlier := fencepost_take_key(idempotency_keys[n], tenants[n], event_ids[n], macs[n]);
        first_ids[n] := coalesce(earlier.first_id, event_ids[n]);
        first_macs[n] := earlier.first_mac;
    END LOOP;
    fresh := ARRAY(SELECT i FROM generate_series(1, total) i WHERE first_ids[i] = event_ids[i]);

    IF published_at IS NULL THEN
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, tenant, created_at)
        SELECT event_ids[i], event_types[i], content_types[i], payload_bytes[i], idempotency_keys[i], at_node,
               CASE WHEN clear[i] IS NULL THEN 'producer' END, subscriptions[i], tenants[i], moment
          FROM unnest(fresh) i;
    ELSE   -- from a source's outbox
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, tenant, created_at,
                traceparent, tracestate, relayed_at)
        SELECT event_ids[i], event_types[i], content_types[i], payload_bytes[i], idempotency_keys[i], at_node,
               'relay', subscriptions[i], tenants[i], published_at[i],
               left(traceparents[i], 55), nullif(split_part(traceparents[i], E'\n', 2), ''), moment
          FROM unnest(fresh) i;
    END IF;
    INSERT INTO webhook_payloads (event_id, key_id, sealed)
    SELECT event_ids[i], key_ids[i], sealed[i] FROM unnest(fresh) i WHERE clear[i] IS NULL;
    IF has_refs THEN
        INSERT INTO webhook_references (event_id, clear, sealed)
        SELECT event_ids[i], clear_refs[i], sealed_refs[i] FROM unnest(fresh) i WHERE num_nonnulls(clear_refs[i], sealed_refs[i]) > 0;
    END IF;
    IF are_plain THEN
        INSERT INTO webhook_outbox (event_id, payload, created_at) SELECT event_ids[i], clear[i], moment FROM unnest(fresh) i;
    ELSE
        INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at)
        SELECT event_ids[i], tenants[i], clear[i], moment FROM unnest(fresh) i;
    END IF;

    RETURN QUERY
    SELECT i::bigint, first_ids[i], first_ids[i] <> event_ids[i],
           first_ids[i] = event_ids[i]
           OR fencepost_is_alike(first_ids[i], event_types[i], content_types[i], payload_bytes[i], subscriptions[i]),
           first_macs[i], NULL::text
      FROM generate_series(1, total) i;
END $$;
