-- The one outbox and the one table of keys have their final names from here on. What these functions no longer
-- name or call can be dropped in the last step, which first waits for the transactions that may know the old ones.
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

CREATE OR REPLACE FUNCTION fencepost_take_in_for(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[],
    clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[],
    clear_refs jsonb[], sealed_refs bytea[], is_test boolean DEFAULT false, published_at timestamptz[] DEFAULT NULL,
    traceparents text[] DEFAULT NULL)
    RETURNS TABLE(place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
#variable_conflict use_variable
DECLARE
    total CONSTANT integer := greatest(cardinality(event_ids), cardinality(event_types), cardinality(content_types),
                                       cardinality(idempotency_keys), cardinality(payload_bytes), cardinality(clear),
                                       cardinality(key_ids), cardinality(sealed), 0);
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    has_refs CONSTANT boolean := num_nonnulls(VARIADIC clear_refs) > 0 OR num_nonnulls(VARIADIC sealed_refs) > 0;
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
    INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at)
    SELECT event_ids[i], tenants[i], clear[i], moment FROM unnest(fresh) i;

    RETURN QUERY
    SELECT i::bigint, first_ids[i], first_ids[i] <> event_ids[i],
           first_ids[i] = event_ids[i]
           OR fencepost_is_alike(first_ids[i], event_types[i], content_types[i], payload_bytes[i], subscriptions[i]),
           first_macs[i], NULL::text
      FROM generate_series(1, total) i;
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_own(
    event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], at_node text) RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
    WITH
    i AS MATERIALIZED (
        SELECT i.*, fencepost_now() AS now
          FROM unnest(event_ids, event_types, payload_bytes, key_ids, sealed) AS i(id, event_type, bytes, key_id, sealed)
         WHERE i.event_type LIKE 'fencepost.%'
    ),
    events AS (
        INSERT INTO webhook_events (id, event_type, content_type, payload_bytes, node, sealed_by, created_at)
        SELECT i.id, i.event_type, 'application/json', i.bytes, at_node, 'producer', i.now FROM i
    ),
    payloads AS (INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT i.id, i.key_id, i.sealed FROM i)
    INSERT INTO webhook_tenant_outbox (event_id, created_at) SELECT i.id, i.now FROM i ORDER BY i.id
    $$;
