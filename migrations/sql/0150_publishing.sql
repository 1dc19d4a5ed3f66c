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
    refused_tenants text[];
    most_bytes integer;
    is_served boolean;
    checked uuid;
    checked_tenant text;
    is_allowed boolean;
    ignored uuid;
BEGIN
    places := '{}';
    SELECT concat((SELECT v.version FROM webhook_catalogue_version v),
                  (SELECT sum(hashtext(w.key_checks::text)) FROM webhook_workers w WHERE w.state <> 'stopped')),
           s.max_payload_bytes, revision >= (SELECT v.serves_from FROM fencepost_schema_version v),
           -- As a statement of its own, in fencepost_address_faults, this would cost a lone call 7 percent more.
           ARRAY(SELECT u FROM unnest(tenants) u
                  WHERE CASE WHEN NOT fencepost_is_plain_tenant(u)
                                  OR (SELECT t.removed_at FROM webhook_tenants t WHERE t.id = u) IS NOT NULL
                             THEN fencepost_address_fault(u, NULL, NULL) IS NOT NULL END)
      INTO STRICT stamp, most_bytes, is_served, refused_tenants FROM webhook_publish_settings s;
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
                   OR tenants[n] = ANY (refused_tenants)
                   OR NOT fencepost_is_event_type(event_types[n])
                   OR sizes[n] NOT BETWEEN 0 AND most_bytes
                   OR content_types[n] ~ '[^ -~]';   -- it becomes a header
        IF idempotency_keys[n] IS NOT NULL THEN
            CONTINUE WHEN (fencepost_take_key(idempotency_keys[n], tenants[n], event_ids[n], macs[n])).first_id IS NOT NULL;
        END IF;
        places := places || n;
    END LOOP;
    -- PERFORM would start a statement.
    ignored := fencepost_insert_events(
        at_node, moment, places => places, event_ids => event_ids, event_types => event_types, content_types => content_types,
        sizes => sizes::integer[], key_ids => key_ids, payloads => payloads, idempotency_keys => idempotency_keys,
        tenants => tenants, refs => refs, traces => traceparents);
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
    refusals CONSTANT text[] := fencepost_address_faults(tenants, subscriptions, NULL);
    taken integer[] := ARRAY(SELECT generate_series(1, cardinality(event_ids)));
BEGIN
    FOR place, is_alike, first_mac, refusal IN
        WITH checked AS (
            SELECT r.n, r.key, r.tenant, (SELECT true FROM webhook_events e WHERE e.id = r.id) IS TRUE AS is_stored,
                   coalesce(fencepost_event_fault(r.type, r.content_type, r.key, r.size, max_bytes, false), refusals[r.n]) AS fault
              FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, tenants)
                   WITH ORDINALITY AS r(id, type, content_type, key, size, tenant, n)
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
    END IF;

    FOR place, is_alike, first_mac, refusal IN
        SELECT t.place, t.is_alike, t.first_mac, t.refusal
          FROM fencepost_publish_batch(
                   event_ids, event_types, content_types, idempotency_keys, payload_bytes, key_ids, sealed, macs, at_node,
                   tenants, sealed_refs, subscriptions, taken, traceparents, published_at) t
         WHERE t.is_duplicate OR t.refusal IS NOT NULL
    LOOP
        IF refusal IS NOT NULL THEN   -- a removal has committed since the check, and nothing was written
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_test(
    event_id uuid, event_type text, content_type text, payload_bytes integer, key_id text, sealed bytea, node text,
    subscription_id uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
DECLARE
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    for_tenant CONSTANT text := coalesce(bound, (SELECT nullif(s.tenant, '*') FROM webhook_subscriptions s WHERE s.id = subscription_id));
    fault CONSTANT text := coalesce(
        CASE WHEN subscription_id IS NULL THEN 'subscription_id must not be null'
             WHEN event_id IS NULL THEN 'event_id must not be null' END,
        fencepost_event_fault(event_type, content_type, NULL, payload_bytes, max_bytes, true),
        fencepost_sealing_fault(payload_bytes, key_id, sealed),
        fencepost_node_fault(node),
        CASE WHEN for_tenant IS NOT NULL THEN fencepost_address_fault(for_tenant, subscription_id, bound) END);
BEGIN
    IF fault IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
    END IF;
    RETURN fencepost_insert_events(
        node, fencepost_now(), event_id, event_type, content_type, payload_bytes,
        tenant => for_tenant, subscription => subscription_id, payload => sealed, key_id => key_id);
END $$;

DROP FUNCTION webhook_publish_own;
CREATE FUNCTION webhook_publish_own(
    event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], subscriptions uuid[], at_node text)
    RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
SELECT fencepost_insert_events(
           at_node, fencepost_now(), places => coalesce(array_agg(i.n::integer ORDER BY i.id) FILTER (WHERE a.is_allowed), '{}'),
           event_ids => event_ids, event_types => event_types, content_types => array_agg('application/json'::text),
           sizes => payload_bytes, key_ids => key_ids, payloads => sealed,
           tenants => array_agg(s.tenant COLLATE "default" ORDER BY i.n), subscriptions => subscriptions)
  FROM unnest(event_ids, event_types, subscriptions) WITH ORDINALITY AS i(id, event_type, subscription, n)
  LEFT JOIN (SELECT id, tenant FROM webhook_subscriptions WHERE tenant <> '*' AND removed_at IS NULL) s ON s.id = i.subscription
 CROSS JOIN LATERAL (SELECT fencepost_is_event_type(i.event_type) AND payload_bytes[i.n] >= 0
                            AND (i.subscription IS NULL AND i.event_type LIKE 'fencepost.%'
                                 OR s.id IS NOT NULL AND i.event_type LIKE 'fencepost.endpoint.%') AS is_allowed) a
$$;

DROP FUNCTION webhook_publish_notices;
DROP FUNCTION fencepost_take_in;
DROP FUNCTION fencepost_take_in_event;
DROP FUNCTION fencepost_take_in_for;
