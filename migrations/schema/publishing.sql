-- Written by `make docs`, for reading. To change the schema, add a migration.

-- Publishes bytes in the caller's transaction. For producers in any language.
CREATE FUNCTION webhook_publish(event_type character, payload bytea, idempotency_key anyelement, content_type text DEFAULT 'application/json'::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO 'public', 'pg_temp'
    AS $$ SELECT webhook_publish(event_type::text, payload, content_type, idempotency_key::text, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish(event_type character, payload bytea, content_type text DEFAULT 'application/json'::text, idempotency_key text DEFAULT NULL::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO 'public', 'pg_temp'
    AS $$ SELECT webhook_publish(event_type::text, payload, content_type, idempotency_key, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish(event_type text, payload bytea, content_type text DEFAULT 'application/json'::text, idempotency_key text DEFAULT NULL::text, tenant text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $_$
DECLARE
    taken record;
BEGIN
    IF (SELECT s.require_sealed FROM webhook_publish_settings s) THEN
        RAISE EXCEPTION USING ERRCODE = 'insufficient_privilege',
            MESSAGE = 'only sealed payloads are accepted here (FENCEPOST_REQUIRE_SEALED)',
            HINT = 'Publish with fencepost.publish() or POST /api/v1/events, which seal first.';
    END IF;
    refs := nullif(nullif(refs, 'null'), '{}');
    IF jsonb_typeof(refs) <> 'object' THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = 'refs must be a JSON object of names and values';
    ELSIF refs IS NOT NULL THEN
        -- A whole number counts as its text.
        refs := (SELECT jsonb_object_agg(r.key, CASE WHEN r.value::text ~ '^-?[0-9]+$' THEN to_jsonb(r.value::text) ELSE r.value END)
                   FROM jsonb_each(refs) r);
        IF (SELECT count(*) > 10 OR bool_or(r.key !~ '^[A-Za-z0-9_.-]{1,64}$' OR jsonb_typeof(r.value) <> 'string'
                                            OR NOT fencepost_is_short_text(r.value #>> '{}'))
              FROM jsonb_each(refs) r) THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
                MESSAGE = 'refs must be at most 10 names of 1 to 64 letters, digits, _, - and dots, '
                    'each with a whole number or a string of 1 to 128 characters, without control characters';
        END IF;
    END IF;
    -- A tenant read from the caller's column brings that column's collation, which would conflict with ours.
    SELECT t.event_id, t.is_alike, t.refusal INTO taken
      FROM fencepost_take_in_for(
               ARRAY[fencepost_uuid7(fencepost_now())], ARRAY[event_type], ARRAY[content_type],
               ARRAY[idempotency_key], ARRAY[octet_length(payload)], ARRAY[payload], '{}', '{}', '{}',
               coalesce(nullif(current_setting('application_name'), ''), 'sql')
               || '@' || coalesce(host(inet_client_addr()), 'local'),
               ARRAY[tenant COLLATE "default"], ARRAY[subscription], ARRAY[refs], '{}') AS t;
    IF taken.refusal IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = taken.refusal;
    ELSIF NOT taken.is_alike THEN
        RAISE EXCEPTION USING ERRCODE = 'unique_violation',
            MESSAGE = 'idempotency_key was used before, with another event type, content type or payload, '
                'or for another subscription',
            CONSTRAINT = 'webhook_idempotency_keys_pkey';
    END IF;
    RETURN taken.event_id;
END
$_$;
COMMENT ON FUNCTION webhook_publish(event_type text, payload bytea, content_type text, idempotency_key text, tenant text, refs jsonb, subscription uuid) IS 'Publish an event in this transaction: commit and it exists, roll back and it never did.';
REVOKE ALL ON FUNCTION webhook_publish(event_type character, payload bytea, idempotency_key anyelement, content_type text, tenant anycompatible, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish(event_type character, payload bytea, idempotency_key anyelement, content_type text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish(event_type character, payload bytea, idempotency_key anyelement, content_type text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_dashboard;
REVOKE ALL ON FUNCTION webhook_publish(event_type character, payload bytea, content_type text, idempotency_key text, tenant anycompatible, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish(event_type character, payload bytea, content_type text, idempotency_key text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish(event_type character, payload bytea, content_type text, idempotency_key text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_dashboard;
REVOKE ALL ON FUNCTION webhook_publish(event_type text, payload bytea, content_type text, idempotency_key text, tenant text, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish(event_type text, payload bytea, content_type text, idempotency_key text, tenant text, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish(event_type text, payload bytea, content_type text, idempotency_key text, tenant text, refs jsonb, subscription uuid) TO fencepost_dashboard;


-- Publishes JSON in the caller's transaction. The overloads convert their arguments, or explain a call that is ambiguous.
CREATE FUNCTION webhook_publish_json(event_type anycompatible, payload json, tenant anyelement, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
        MESSAGE = 'with a json payload, the tenant and the idempotency key must be text: write tenant => id::text';
END $$;
CREATE FUNCTION webhook_publish_json(event_type character, payload json, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT 'application/json'::text, tenant text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO 'public', 'pg_temp'
    AS $$ SELECT webhook_publish_json(event_type::text, payload::jsonb, idempotency_key, content_type, tenant, refs, subscription) $$;
CREATE FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key anyelement, content_type text DEFAULT 'application/json'::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO 'public', 'pg_temp'
    AS $$ SELECT webhook_publish_json(event_type::text, payload, idempotency_key::text, content_type, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT 'application/json'::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO 'public', 'pg_temp'
    AS $$ SELECT webhook_publish_json(event_type::text, payload, idempotency_key, content_type, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT 'application/json'::text, tenant text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RETURN webhook_publish(event_type, convert_to(payload::text, 'UTF8'), content_type, idempotency_key, tenant, refs, subscription);
END
$$;
COMMENT ON FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) IS 'Publish a JSON value as an event in this transaction.';
REVOKE ALL ON FUNCTION webhook_publish_json(event_type anycompatible, payload json, tenant anyelement, idempotency_key text, content_type text, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_json(event_type anycompatible, payload json, tenant anyelement, idempotency_key text, content_type text, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_json(event_type anycompatible, payload json, tenant anyelement, idempotency_key text, content_type text, refs jsonb, subscription uuid) TO fencepost_dashboard;
REVOKE ALL ON FUNCTION webhook_publish_json(event_type character, payload json, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_json(event_type character, payload json, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_json(event_type character, payload json, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) TO fencepost_dashboard;
REVOKE ALL ON FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key anyelement, content_type text, tenant anycompatible, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key anyelement, content_type text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key anyelement, content_type text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_dashboard;
REVOKE ALL ON FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key text, content_type text, tenant anycompatible, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key text, content_type text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key text, content_type text, tenant anycompatible, refs jsonb, subscription uuid) TO fencepost_dashboard;
REVOKE ALL ON FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) TO fencepost_dashboard;


-- Publishes an event that the Python library has encrypted. A repeated idempotency key is reported, so the transaction survives.
CREATE FUNCTION webhook_publish_sealed(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text) RETURNS TABLE(first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RETURN QUERY
    SELECT t.event_id, t.is_duplicate, t.is_alike, t.first_mac
      FROM fencepost_take_in(
               ARRAY[event_id], ARRAY[event_type], ARRAY[content_type], ARRAY[idempotency_key],
               ARRAY[payload_bytes], '{}', ARRAY[key_id], ARRAY[sealed], ARRAY[mac], node) AS t;
END
$$;
REVOKE ALL ON FUNCTION webhook_publish_sealed(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_sealed(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_sealed(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text) TO fencepost_dashboard;


-- The same with a tenant, a subscription and references.
CREATE FUNCTION webhook_publish_sealed_for(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid) RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM fencepost_take_in_for(
        ARRAY[event_id], ARRAY[event_type], ARRAY[content_type], ARRAY[idempotency_key], ARRAY[payload_bytes], '{}',
        ARRAY[key_id], ARRAY[sealed], ARRAY[mac], node, ARRAY[tenant COLLATE "default"], ARRAY[subscription], '{}', ARRAY[refs]);
END
$$;
REVOKE ALL ON FUNCTION webhook_publish_sealed_for(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_sealed_for(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_sealed_for(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid) TO fencepost_dashboard;


-- Publishes a batch of encrypted events, all or none.
CREATE FUNCTION webhook_publish_sealed_many(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text) RETURNS TABLE(first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RETURN QUERY
    SELECT t.event_id, t.is_duplicate, t.is_alike, t.first_mac
      FROM fencepost_take_in(
               event_ids, event_types, content_types, idempotency_keys, payload_bytes,
               '{}', key_ids, sealed, macs, node) AS t
     ORDER BY t.place;
END
$$;
REVOKE ALL ON FUNCTION webhook_publish_sealed_many(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_sealed_many(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_sealed_many(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text) TO fencepost_dashboard;


-- The same with a tenant, a subscription and references for each.
CREATE FUNCTION webhook_publish_sealed_many_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[]) RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM fencepost_take_in_for(
        event_ids, event_types, content_types, idempotency_keys, payload_bytes, '{}', key_ids, sealed, macs, node,
        tenants COLLATE "default", subscriptions, '{}', refs) t
     ORDER BY t.place;
END
$$;
REVOKE ALL ON FUNCTION webhook_publish_sealed_many_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[]) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_sealed_many_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[]) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_sealed_many_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[]) TO fencepost_dashboard;
GRANT ALL ON FUNCTION webhook_publish_sealed_many_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[]) TO fencepost_tenant;


-- Publishes the events of unrelated HTTP calls in one commit. Skips any that is not simply new, and never waits for a lock.
CREATE FUNCTION webhook_publish_calls(known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[], tenants text[], refs bytea[], traceparents text[], OUT stamp text, OUT places integer[]) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    SET lock_timeout TO '20ms'
    SET plan_cache_mode TO 'force_generic_plan'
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
REVOKE ALL ON FUNCTION webhook_publish_calls(known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[], tenants text[], refs bytea[], traceparents text[], OUT stamp text, OUT places integer[]) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_calls(known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[], tenants text[], refs bytea[], traceparents text[], OUT stamp text, OUT places integer[]) TO fencepost_dashboard;


-- Publishes a test event for one subscription, whatever its event types.
CREATE FUNCTION webhook_publish_test(event_id uuid, event_type text, content_type text, payload_bytes integer, key_id text, sealed bytea, node text, subscription_id uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    IF subscription_id IS NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
            MESSAGE = 'subscription_id must not be null';
    END IF;
    RETURN (SELECT t.event_id
              FROM fencepost_take_in(
                       ARRAY[event_id], ARRAY[event_type], ARRAY[content_type], '{}',
                       ARRAY[payload_bytes], '{}', ARRAY[key_id], ARRAY[sealed], '{}', node,
                       subscription_id) AS t);
END
$$;
REVOKE ALL ON FUNCTION webhook_publish_test(event_id uuid, event_type text, content_type text, payload_bytes integer, key_id text, sealed bytea, node text, subscription_id uuid) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_test(event_id uuid, event_type text, content_type text, payload_bytes integer, key_id text, sealed bytea, node text, subscription_id uuid) TO fencepost_dashboard;
GRANT ALL ON FUNCTION webhook_publish_test(event_id uuid, event_type text, content_type text, payload_bytes integer, key_id text, sealed bytea, node text, subscription_id uuid) TO fencepost_tenant;


-- Lets a worker publish Fencepost's own events, such as alerts, and no others.
CREATE FUNCTION webhook_publish_own(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], at_node text) RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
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
    INSERT INTO webhook_outbox (event_id, created_at) SELECT i.id, i.now FROM i ORDER BY i.id
    $$;
REVOKE ALL ON FUNCTION webhook_publish_own(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], at_node text) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_own(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], at_node text) TO fencepost_worker;


-- The same for notices, each of which goes to one subscription of a tenant.
CREATE FUNCTION webhook_publish_notices(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], subscriptions uuid[], at_node text) RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
    WITH
    i AS MATERIALIZED (
        SELECT i.*, s.tenant, fencepost_now() AS now
          FROM unnest(event_ids, event_types, payload_bytes, key_ids, sealed, subscriptions)
               AS i(id, event_type, bytes, key_id, sealed, subscription)
          JOIN webhook_subscriptions s ON s.id = i.subscription AND s.tenant <> '*' AND s.removed_at IS NULL
         WHERE i.event_type LIKE 'fencepost.endpoint.%'
    ),
    events AS (
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, node, sealed_by, only_subscription_id, tenant, created_at)
        SELECT i.id, i.event_type, 'application/json', i.bytes, at_node, 'producer', i.subscription, i.tenant, i.now FROM i
    ),
    payloads AS (INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT i.id, i.key_id, i.sealed FROM i)
    INSERT INTO webhook_tenant_outbox (event_id, tenant, created_at) SELECT i.id, i.tenant, i.now FROM i ORDER BY i.id
    $$;
REVOKE ALL ON FUNCTION webhook_publish_notices(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], subscriptions uuid[], at_node text) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_notices(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], subscriptions uuid[], at_node text) TO fencepost_worker;


-- Calls fencepost_take_in_for on behalf of the functions that take no tenant.
CREATE FUNCTION fencepost_take_in(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text, only_for uuid DEFAULT NULL::uuid) RETURNS TABLE(place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    size CONSTANT integer[] := ARRAY[coalesce(cardinality(event_ids), 0)];
    for_tenant text := nullif(current_setting('fencepost.tenant', true), '');
    refused text;
BEGIN
    IF only_for IS NOT NULL AND for_tenant IS NULL THEN
        SELECT nullif(s.tenant, '*') INTO for_tenant FROM webhook_subscriptions s WHERE s.id = only_for;
    END IF;
    FOR place, event_id, is_duplicate, is_alike, first_mac, refused IN
        SELECT * FROM fencepost_take_in_for(
            event_ids, event_types, content_types, idempotency_keys, payload_bytes, clear, key_ids, sealed, macs, at_node,
            array_fill(for_tenant, size), array_fill(only_for, size), '{}', '{}', only_for IS NOT NULL)
    LOOP
        IF refused IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refused;
        END IF;
        RETURN NEXT;
    END LOOP;
END
$$;
REVOKE ALL ON FUNCTION fencepost_take_in(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text, only_for uuid) FROM PUBLIC;


-- Checks events and writes them with their payloads, idempotency keys and outbox rows: all or none.
CREATE FUNCTION fencepost_take_in_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], clear_refs jsonb[], sealed_refs bytea[], is_test boolean DEFAULT false) RETURNS TABLE(place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    AS $_$
#variable_conflict use_column
DECLARE
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    has_tenants CONSTANT boolean := bound IS NOT NULL OR coalesce(num_nonnulls(VARIADIC tenants), 0) > 0;
    -- Version 0.2 fans these out correctly.
    are_plain CONSTANT boolean := NOT has_tenants AND (is_test OR num_nonnulls(VARIADIC subscriptions) = 0)
        AND num_nonnulls(VARIADIC clear_refs) + num_nonnulls(VARIADIC sealed_refs) = 0;
    keyed CONSTANT integer := num_nonnulls(VARIADIC idempotency_keys);
    owned integer;
    tenants_owned integer := 0;
    first_ids uuid[] := event_ids;   -- for each event, the one that owns its key
    first_macs bytea[] := '{}';
    fault record;
    moment timestamptz := fencepost_now();
    most_bytes integer;
    -- RFC 9110 section 8.3.1: it becomes a header, so nothing else may pass. (No backslash in any
    -- pattern here: a caller's standard_conforming_strings would decide what it means.)
    media_type CONSTANT text := '^[A-Za-z0-9!#$&^_.+-]+/[A-Za-z0-9!#$&^_.+-]+'
        '( *; *[A-Za-z0-9!#$&^_.+-]+=([A-Za-z0-9!#$&^_.+-]+|"[] !#-[^-~]*"))*$';
BEGIN
    -- A test database from a schema-only dump has no settings.
    most_bytes := coalesce((SELECT s.max_payload_bytes FROM webhook_publish_settings s), 262144);
    -- What cannot be taken in, and why. Values are never quoted: messages end up in logs.
    SELECT i.place, f.message INTO fault
      FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, clear, key_ids, sealed)
           WITH ORDINALITY AS i(event_id, event_type, content_type, key, bytes, clear, key_id, sealed, place),
           LATERAL (SELECT CASE
               WHEN i.event_id IS NULL THEN 'event_id must not be null'
               WHEN i.event_type IS NULL THEN 'event_type must not be null'
               WHEN length(i.event_type) > 128 OR i.event_type !~ '^[A-Za-z0-9_:-]+([./][A-Za-z0-9_:-]+)*$' THEN
                   'event_type must be words of letters, digits, _, - and : with dots or slashes between, at most 128 characters'
               WHEN i.event_type LIKE 'fencepost.%' AND NOT is_test THEN
                   'event_type must not begin with fencepost., which is for our own events'
               WHEN i.content_type IS NULL THEN 'content_type must not be null'
               WHEN length(i.content_type) > 255 OR i.content_type !~ media_type THEN
                   'content_type must be a media type such as application/json, at most 255 characters'
               WHEN i.key !~ '^[!-~]{1,255}$' THEN
                   'idempotency_key must be 1 to 255 visible ASCII characters, without spaces'
               WHEN i.bytes IS NULL THEN 'payload must not be null'
               WHEN i.bytes NOT BETWEEN 0 AND most_bytes THEN
                   'payload has ' || i.bytes::text || ' bytes, the limit is ' || most_bytes::text
               WHEN i.clear IS NULL AND (i.key_id IS NULL OR i.sealed IS NULL) THEN
                   'key_id and sealed must not be null'
               WHEN i.key_id !~ '^[A-Za-z0-9_-]{1,32}$' THEN 'key_id must be 1 to 32 letters, digits, _ and -'
               -- Sealing adds little: what is stored is about as long as was claimed.
               WHEN octet_length(i.sealed) NOT BETWEEN i.bytes AND i.bytes + 1024 THEN
                   'sealed must be as long as the payload and what sealing adds to it'
               WHEN i.clear IS NOT NULL THEN fencepost_json_fault(i.clear, i.content_type)
           END) AS f(message)
     WHERE f.message IS NOT NULL
     ORDER BY i.place
     LIMIT 1;
    IF FOUND THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault.message
            || CASE WHEN cardinality(event_ids) > 1 THEN format(' (event %s)', fault.place) ELSE '' END;
    END IF;
    IF at_node IS NULL OR at_node !~ '^[ -~]{1,128}$' THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
            MESSAGE = 'node must be 1 to 128 printable ASCII characters';
    END IF;

    IF are_plain IS NOT TRUE THEN
        IF cardinality(tenants) IS DISTINCT FROM cardinality(event_ids) THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = 'tenants must have one element for each event';
        ELSIF EXISTS (SELECT FROM unnest(sealed_refs) AS r(sealed) WHERE octet_length(r.sealed) NOT BETWEEN 1 AND 32768) THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = 'refs must be 1 to 32768 bytes when sealed';
        END IF;
        RETURN QUERY
        SELECT r.place, NULL::uuid, false, false, NULL::bytea, r.refusal FROM webhook_publish_refusal(tenants, subscriptions) r;
        IF FOUND THEN
            RETURN;
        END IF;
        tenants := array_replace(tenants, NULL, bound);
    END IF;

    -- Whoever inserts a key first owns it; the others wait here for that transaction and then see
    -- its event. A key that vanished meanwhile (rolled back, or its event was removed) is tried again.
    WHILE keyed > 0 LOOP
        INSERT INTO webhook_idempotency_keys (key, event_id, mac)
        SELECT DISTINCT ON (i.key) i.key, i.event_id, i.mac
          FROM unnest(idempotency_keys, tenants, event_ids, macs) WITH ORDINALITY AS i(key, tenant, event_id, mac, place)
         WHERE i.key IS NOT NULL AND i.tenant IS NULL
         ORDER BY i.key, i.place   -- one order for all batches: two of them never deadlock
            ON CONFLICT ON CONSTRAINT webhook_idempotency_keys_pkey DO NOTHING;
        GET DIAGNOSTICS owned = ROW_COUNT;
        IF has_tenants THEN
            INSERT INTO webhook_tenant_idempotency_keys (key, tenant, event_id, mac)
            SELECT DISTINCT ON (i.key, i.tenant) i.key, i.tenant, i.event_id, i.mac
              FROM unnest(idempotency_keys, tenants, event_ids, macs) WITH ORDINALITY AS i(key, tenant, event_id, mac, place)
             WHERE i.key IS NOT NULL AND i.tenant IS NOT NULL
             ORDER BY i.key, i.tenant, i.place
                ON CONFLICT ON CONSTRAINT webhook_tenant_idempotency_keys_pkey DO NOTHING;
            GET DIAGNOSTICS tenants_owned = ROW_COUNT;
        END IF;
        first_ids := event_ids;
        EXIT WHEN owned + tenants_owned = keyed;   -- all are new
        -- Until we commit, nobody removes what we are about to answer with.
        SELECT array_agg(CASE WHEN i.key IS NULL THEN i.event_id ELSE coalesce(k.event_id, t.event_id) END ORDER BY i.place),
               array_agg(coalesce(k.mac, t.mac) ORDER BY i.place)
          INTO first_ids, first_macs
          FROM (SELECT * FROM unnest(idempotency_keys, tenants, event_ids) WITH ORDINALITY AS u(key, tenant, event_id, place)
                 ORDER BY u.key COLLATE "C", u.tenant) i
          LEFT JOIN LATERAL (
               SELECT k.event_id, k.mac FROM webhook_idempotency_keys k
                WHERE k.key = i.key AND i.tenant IS NULL FOR KEY SHARE) k ON true
          LEFT JOIN LATERAL (
               SELECT t.event_id, t.mac FROM webhook_tenant_idempotency_keys t
                WHERE t.key = i.key AND t.tenant = i.tenant FOR KEY SHARE) t ON true;
        EXIT WHEN num_nulls(VARIADIC first_ids) = 0;
    END LOOP;

    WITH
    ours AS MATERIALIZED (
        SELECT i.*
          FROM unnest(event_ids, first_ids, event_types, content_types, idempotency_keys, payload_bytes, key_ids, sealed,
                      tenants, subscriptions)
               AS i(event_id, first_id, event_type, content_type, key, bytes, key_id, sealed, tenant, subscription)
         WHERE i.event_id = i.first_id
    ),
    events AS (
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, tenant,
                created_at)
        SELECT o.event_id, o.event_type, o.content_type, o.bytes, o.key, at_node,
               CASE WHEN o.key_id IS NOT NULL THEN 'producer' END, o.subscription, o.tenant, moment
          FROM ours o
    )
    INSERT INTO webhook_payloads (event_id, key_id, sealed)
    SELECT o.event_id, o.key_id, o.sealed FROM ours o WHERE o.key_id IS NOT NULL;

    IF are_plain THEN
        INSERT INTO webhook_outbox (event_id, payload, created_at)
        SELECT i.event_id, i.clear, moment
          FROM unnest(event_ids, first_ids, clear) WITH ORDINALITY AS i(event_id, first_id, clear, place)
         WHERE i.event_id = i.first_id
         ORDER BY i.place;
    ELSE
        WITH refs AS (
            INSERT INTO webhook_references (event_id, clear, sealed)
            SELECT i.event_id, i.clear, i.sealed
              FROM unnest(event_ids, first_ids, clear_refs, sealed_refs) AS i(event_id, first_id, clear, sealed)
             WHERE i.event_id = i.first_id AND num_nonnulls(i.clear, i.sealed) > 0
        )
        INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at)
        SELECT i.event_id, i.tenant, i.clear, moment
          FROM unnest(event_ids, first_ids, tenants, clear) WITH ORDINALITY AS i(event_id, first_id, tenant, clear, place)
         WHERE i.event_id = i.first_id
         ORDER BY i.place;
    END IF;

    IF first_ids = event_ids THEN
        RETURN QUERY
        SELECT i.place, i.event_id, false, true, NULL::bytea, NULL::text
          FROM unnest(event_ids) WITH ORDINALITY AS i(event_id, place);
    ELSE
        RETURN QUERY
        SELECT i.place, i.first_id, i.first_id <> i.event_id,
               (SELECT e.event_type = i.event_type AND e.content_type = i.content_type AND e.payload_bytes = i.bytes
                       AND e.only_subscription_id IS NOT DISTINCT FROM i.subscription
                  FROM webhook_events e WHERE e.id = i.first_id) IS NOT FALSE,
               i.mac, NULL::text
          FROM unnest(event_ids, first_ids, first_macs, event_types, content_types, payload_bytes, subscriptions)
               WITH ORDINALITY AS i(event_id, first_id, mac, event_type, content_type, bytes, subscription, place);
    END IF;
END
$_$;
REVOKE ALL ON FUNCTION fencepost_take_in_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], clear_refs jsonb[], sealed_refs bytea[], is_test boolean) FROM PUBLIC;


-- Returns the first event that may not go where it is addressed, and why.
CREATE FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) RETURNS TABLE(place bigint, refusal text)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
BEGIN
    RETURN QUERY
    SELECT f.place, f.message
      FROM (SELECT i.place, CASE
                WHEN NOT fencepost_is_short_text(i.tenant) THEN 'tenant must be 1 to 128 characters, without control characters'
                WHEN i.tenant = '*' THEN 'tenant must name one tenant; * is for subscriptions'
                WHEN i.tenant <> bound THEN 'tenant must be the one that this transaction is bound to'
                WHEN (SELECT t.removed_at IS NOT NULL FROM webhook_tenants t WHERE t.id = i.tenant) THEN
                    'tenant was removed; its events are refused until it is created again'
                WHEN i.subscription IS NOT NULL AND (
                         SELECT s.removed_at IS NULL
                                AND (s.tenant IS NOT DISTINCT FROM i.tenant OR s.tenant = '*' AND bound IS NULL)
                           FROM webhook_subscriptions s WHERE s.id = i.subscription) IS NOT TRUE THEN
                    'subscription must be the id of a subscription with the same tenant as the event'
                END AS message
              FROM (SELECT coalesce(u.tenant, bound) AS tenant, u.subscription, u.place
                      FROM unnest(tenants, subscriptions) WITH ORDINALITY AS u(tenant, subscription, place)) i
            OFFSET 0) f
     WHERE f.message IS NOT NULL
     ORDER BY f.place
     LIMIT 1;
END
$$;
REVOKE ALL ON FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) TO fencepost_dashboard;


-- Returns why a JSON payload is refused, or NULL. It never quotes the payload.
CREATE FUNCTION fencepost_json_fault(payload bytea, content_type text) RETURNS text
    LANGUAGE plpgsql STABLE
    SET search_path TO 'public', 'pg_temp'
    AS $_$
DECLARE
    too_deep CONSTANT text := 'payload: JSON may be nested 64 deep at most';
    source text;
    parsed json;
    brackets text;
BEGIN
    IF lower(btrim(split_part(content_type, ';', 1)) COLLATE "C") !~ '^application/json$|[+]json$' THEN
        RETURN NULL;
    ELSIF btrim(substring(lower(content_type COLLATE "C") FROM '; *charset="?([^;"]*)')) NOT IN ('utf-8', 'utf8') THEN
        RETURN 'content_type: JSON must be UTF-8; other charsets are refused';
    ELSIF substring(payload FOR 3) = decode('efbbbf', 'hex') THEN
        RETURN 'payload: JSON must not begin with a byte order mark';
    END IF;
    -- This block writes nothing, so its subtransaction gets no id. (IS JSON needs PostgreSQL 16.)
    BEGIN
        IF getdatabaseencoding() = 'UTF8' THEN
            source := convert_from(payload, 'UTF8');
        ELSE
            -- The database's encoding may lack the characters: validate them, then parse a ? for each of their bytes.
            source := replace(encode(convert(payload, 'UTF8', 'UTF8'), 'escape'), E'\\\\', E'\\134');
            source := replace(regexp_replace(source, E'\\\\[23][0-7]{2}', '?', 'g'), E'\\134', E'\\');
        END IF;
        parsed := source::json;   -- not jsonb, which refuses some valid escapes and numbers
    EXCEPTION
        WHEN statement_too_complex THEN
            RETURN too_deep;
        WHEN data_exception THEN
            RETURN 'payload is not JSON in UTF-8. webhook_publish takes bytea, whose literals lose backslashes: '
                'pass JSON to webhook_publish_json(event_type, payload), or give other data its content_type';
    END;
    IF octet_length(source) - octet_length(replace(replace(source, '[', ''), '{', '')) <= 64 THEN
        RETURN NULL;
    END IF;
    -- Keep the brackets outside of strings. Each round then removes the innermost level.
    brackets := regexp_replace(replace(replace(source, E'\\\\', ''), E'\\"', ''), '(?:"[^"]*"|[^][{}"])+', '', 'g');
    brackets := translate(brackets, '{}', '[]');
    FOR level IN 1..64 LOOP
        brackets := replace(brackets, '[]', '');
        IF brackets = '' THEN
            RETURN NULL;
        END IF;
    END LOOP;
    RETURN too_deep;
END
$_$;
REVOKE ALL ON FUNCTION fencepost_json_fault(payload bytea, content_type text) FROM PUBLIC;


-- The settings that the publishing functions enforce. `fencepost migrate` writes them.
CREATE TABLE webhook_publish_settings (
    is_only_row boolean DEFAULT true NOT NULL,
    require_sealed boolean DEFAULT false NOT NULL,
    max_payload_bytes integer DEFAULT 262144 NOT NULL,
    CONSTRAINT webhook_publish_settings_is_only_row_check CHECK (is_only_row),
    CONSTRAINT webhook_publish_settings_max_payload_bytes_check CHECK ((max_payload_bytes > 0))
);
ALTER TABLE ONLY webhook_publish_settings
    ADD CONSTRAINT webhook_publish_settings_pkey PRIMARY KEY (is_only_row);
GRANT SELECT ON TABLE webhook_publish_settings TO fencepost_dashboard;


-- The events that wait for fan-out, for an application's tests. The payload is NULL if the producer encrypted it.
CREATE VIEW webhook_published AS
 SELECT o.id AS "position",
    e.id,
    e.event_type,
    e.tenant,
    e.idempotency_key,
    e.content_type,
        CASE
            WHEN (e.content_type ~* '^(application/json|[^;]*[+]json) *(;|$)'::text) THEN (convert_from(o.payload, 'UTF8'::name))::jsonb
            ELSE NULL::jsonb
        END AS payload,
    o.payload AS body,
    r.clear AS refs,
    e.only_subscription_id AS subscription,
    e.created_at
   FROM ((webhook_outboxes o
     JOIN webhook_events e ON ((e.id = o.event_id)))
     LEFT JOIN webhook_references r ON ((r.event_id = e.id)))
  ORDER BY o.id;


-- The idempotency keys of events without a tenant. The mac tells whether a repeat has the same content.
CREATE TABLE webhook_idempotency_keys (
    key text NOT NULL COLLATE pg_catalog."C",
    event_id uuid NOT NULL,
    mac bytea
);
ALTER TABLE ONLY webhook_idempotency_keys
    ADD CONSTRAINT webhook_idempotency_keys_pkey PRIMARY KEY (key);
GRANT SELECT ON TABLE webhook_idempotency_keys TO fencepost_worker;
GRANT SELECT ON TABLE webhook_idempotency_keys TO fencepost_dashboard;
GRANT UPDATE (mac)
    ON TABLE webhook_idempotency_keys TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_idempotency_keys AS
 SELECT key,
    event_id,
    mac
   FROM webhook_idempotency_keys
  WHERE false;
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_idempotency_keys TO fencepost_tenant;


-- The idempotency keys of tenants' events, unique within each tenant.
CREATE TABLE webhook_tenant_idempotency_keys (
    key text NOT NULL COLLATE pg_catalog."C",
    tenant text NOT NULL COLLATE pg_catalog."C",
    event_id uuid NOT NULL,
    mac bytea
);
ALTER TABLE ONLY webhook_tenant_idempotency_keys
    ADD CONSTRAINT webhook_tenant_idempotency_keys_pkey PRIMARY KEY (key, tenant);
CREATE INDEX webhook_tenant_idempotency_keys_of ON webhook_tenant_idempotency_keys USING btree (tenant, key);
GRANT SELECT ON TABLE webhook_tenant_idempotency_keys TO fencepost_worker;
GRANT SELECT ON TABLE webhook_tenant_idempotency_keys TO fencepost_dashboard;
GRANT UPDATE (mac)
    ON TABLE webhook_tenant_idempotency_keys TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_tenant_idempotency_keys AS
 SELECT key,
    tenant,
    event_id,
    mac
   FROM webhook_tenant_idempotency_keys r
  WHERE ((tenant = fencepost_tenant()) AND ( SELECT true
           FROM public_fencepost_tenant.webhook_events e
          WHERE (e.id = r.event_id)));
ALTER TABLE ONLY public_fencepost_tenant.webhook_tenant_idempotency_keys ALTER COLUMN tenant SET DEFAULT fencepost_tenant();
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_tenant_idempotency_keys TO fencepost_tenant;


-- Whether an idempotency key is taken, in whichever of the two tables applies.
CREATE FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) RETURNS boolean
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
SELECT EXISTS (SELECT FROM webhook_idempotency_keys k WHERE k.key = idempotency_key AND t.id IS NULL)
    OR EXISTS (SELECT FROM webhook_tenant_idempotency_keys k WHERE k.key = idempotency_key AND k.tenant = t.id)
  FROM coalesce(fencepost_tenant(), for_tenant) AS t(id)
$$;
REVOKE ALL ON FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) TO fencepost_producer;
GRANT ALL ON FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) TO fencepost_dashboard;
GRANT ALL ON FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) TO fencepost_tenant;
