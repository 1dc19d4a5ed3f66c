-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Publishes bytes in the caller's transaction. For producers in any language.
CREATE FUNCTION webhook_publish(event_type character, payload bytea, idempotency_key anyelement, content_type text DEFAULT 'application/json'::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO @schema@, pg_temp
    AS $$ SELECT webhook_publish(event_type::text, payload, content_type, idempotency_key::text, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish(event_type character, payload bytea, content_type text DEFAULT 'application/json'::text, idempotency_key text DEFAULT NULL::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO @schema@, pg_temp
    AS $$ SELECT webhook_publish(event_type::text, payload, content_type, idempotency_key, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish(event_type text, payload bytea, content_type text DEFAULT 'application/json'::text, idempotency_key text DEFAULT NULL::text, tenant text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    -- A tenant read from the caller's column brings that column's collation, which would conflict with ours.
    RETURN fencepost_publish_clear(event_type, content_type, idempotency_key, tenant COLLATE "default", subscription, payload, refs, false);
END $$;
COMMENT ON FUNCTION webhook_publish(event_type text, payload bytea, content_type text, idempotency_key text, tenant text, refs jsonb, subscription uuid) IS 'Publish an event in this transaction: commit and it exists, roll back and it never did.';


-- Publishes JSON in the caller's transaction. The overloads convert their arguments.
CREATE FUNCTION webhook_publish_json(event_type character, payload json, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT 'application/json'::text, tenant text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO @schema@, pg_temp
    AS $$ SELECT webhook_publish_json(event_type::text, payload::jsonb, idempotency_key, content_type, tenant, refs, subscription) $$;
CREATE FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key anyelement, content_type text DEFAULT 'application/json'::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO @schema@, pg_temp
    AS $$ SELECT webhook_publish_json(event_type::text, payload, idempotency_key::text, content_type, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish_json(event_type character, payload jsonb, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT 'application/json'::text, tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE sql
    SET search_path TO @schema@, pg_temp
    AS $$ SELECT webhook_publish_json(event_type::text, payload, idempotency_key, content_type, tenant::text, refs, subscription) $$;
CREATE FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text DEFAULT NULL::text, content_type text DEFAULT 'application/json'::text, tenant text DEFAULT NULL::text, refs jsonb DEFAULT NULL::jsonb, subscription uuid DEFAULT NULL::uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $_$
DECLARE
    json_text text;
BEGIN
    IF jsonb_typeof(payload) = 'string' THEN
        json_text := fencepost_json_in_string(payload #>> '{}');
    END IF;
    -- The text of a jsonb value is JSON. Only its depth or a charset could be refused.
    RETURN fencepost_publish_clear(
        event_type, content_type, idempotency_key, tenant COLLATE "default", subscription,
        convert_to(coalesce(json_text, payload::text), 'UTF8'), refs,
        json_text IS NULL AND content_type COLLATE "C" = 'application/json' AND NOT payload @? 'strict $.**{64}');
END $_$;
COMMENT ON FUNCTION webhook_publish_json(event_type text, payload jsonb, idempotency_key text, content_type text, tenant text, refs jsonb, subscription uuid) IS 'Publish a JSON value as an event in this transaction.';


-- Publishes an event that the Python library has encrypted. A repeated idempotency key is reported, so the transaction survives.
CREATE FUNCTION webhook_publish_sealed(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text) RETURNS TABLE(first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    refused text;
BEGIN
    SELECT t.first_event_id, t.is_duplicate, t.is_alike, t.first_mac, t.refusal
      INTO first_event_id, is_duplicate, is_alike, first_mac, refused
      FROM webhook_publish_sealed_for(event_id, event_type, content_type, idempotency_key, payload_bytes, key_id, sealed, mac, node,
                                      NULL, NULL, NULL) t;
    IF refused IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refused;
    END IF;
    RETURN NEXT;
END $$;


-- The same with a tenant, a subscription and references.
CREATE FUNCTION webhook_publish_sealed_for(event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid) RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    max_bytes integer;
    bound text;
    fault text;
    earlier record;
BEGIN
    SELECT s.max_payload_bytes INTO max_bytes FROM webhook_publish_settings s;
    place := bigint '1';
    is_duplicate := false;
    IF NOT (event_id IS NOT NULL AND subscription IS NULL
            AND fencepost_is_usual(event_type, content_type, idempotency_key, payload_bytes, max_bytes, tenant COLLATE "default", node)
            AND fencepost_sealing_fault(payload_bytes, key_id, sealed) IS NULL
            AND (refs IS NULL OR fencepost_sealed_refs_fault(refs) IS NULL)) THEN
        fault := coalesce(CASE WHEN event_id IS NULL THEN 'event_id must not be null' END,
                          fencepost_event_fault(event_type, content_type, idempotency_key, payload_bytes, max_bytes, false),
                          fencepost_sealing_fault(payload_bytes, key_id, sealed),
                          fencepost_node_fault(node),
                          fencepost_sealed_refs_fault(refs));
        IF fault IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
        END IF;
        -- A refusal or a conflict is returned to the library, whose caller's transaction survives it.
        bound := nullif(current_setting('fencepost.tenant', true), '');
        tenant := coalesce(tenant, bound);
        refusal := fencepost_address_fault(tenant COLLATE "default", subscription, bound);
        IF refusal IS NOT NULL THEN
            is_alike := false;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;

    IF idempotency_key IS NOT NULL THEN
        earlier := fencepost_take_key(idempotency_key, tenant COLLATE "default", event_id, mac);
        IF earlier.first_id <> event_id THEN
            RETURN QUERY SELECT place, earlier.first_id, true,
                                fencepost_is_alike(earlier.first_id, event_type, content_type, payload_bytes, subscription),
                                earlier.first_mac, refusal;
            RETURN;
        END IF;
    END IF;
    first_event_id := fencepost_insert_events(
        node, fencepost_now(), event_id, event_type, content_type, payload_bytes, idempotency_key, tenant, subscription, sealed,
        key_id => key_id, sealed_refs => refs);
    is_alike := true;
    RETURN NEXT;
END $$;


-- Publishes a batch of encrypted events, all or none.
CREATE FUNCTION webhook_publish_sealed_many(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text) RETURNS TABLE(first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    refused text;
BEGIN
    FOR first_event_id, is_duplicate, is_alike, first_mac, refused IN
        SELECT t.first_event_id, t.is_duplicate, t.is_alike, t.first_mac, t.refusal
          FROM webhook_publish_sealed_many_for(
                   event_ids, event_types, content_types, idempotency_keys, payload_bytes, key_ids, sealed, macs, node,
                   array_fill(NULL::text, ARRAY[coalesce(cardinality(event_ids), 0)]), NULL, NULL) t
    LOOP
        IF refused IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refused;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;


-- The same with a tenant, a subscription and references for each.
CREATE FUNCTION webhook_publish_sealed_many_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[]) RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    total CONSTANT integer := greatest(cardinality(event_ids), cardinality(event_types), cardinality(content_types),
                                       cardinality(idempotency_keys), cardinality(payload_bytes), cardinality(key_ids),
                                       cardinality(sealed), 0);
BEGIN
    RETURN QUERY
    SELECT * FROM fencepost_publish_batch(
        event_ids, event_types, content_types, idempotency_keys, payload_bytes, key_ids, sealed, macs, node,
        tenants COLLATE "default", refs, subscriptions, ARRAY(SELECT generate_series(1, total)));
END $$;


-- Publishes the events of unrelated HTTP calls in one commit. Skips any that is not simply new, and never waits for a lock.
CREATE FUNCTION webhook_publish_calls(revision text, known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[], tenants text[], refs bytea[], traceparents text[], OUT stamp text, OUT places integer[]) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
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


-- Publishes a test event for one subscription, whatever its event types.
CREATE FUNCTION webhook_publish_test(event_id uuid, event_type text, content_type text, payload_bytes integer, key_id text, sealed bytea, node text, subscription_id uuid) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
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


-- Lets a worker publish Fencepost's own events, such as alerts, and no others. A notice may name one subscription of a tenant.
CREATE FUNCTION webhook_publish_own(event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], subscriptions uuid[], at_node text) RETURNS void
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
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


-- Checks an event in clear, takes its idempotency key, and has it inserted.
CREATE FUNCTION fencepost_publish_clear(event_type text, content_type text, idempotency_key text, tenant text, subscription uuid, payload bytea, refs jsonb, is_valid_json boolean) RETURNS uuid
    LANGUAGE plpgsql
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    new_id CONSTANT uuid := fencepost_uuid7(moment);
    size CONSTANT integer := octet_length(payload);
    node CONSTANT text := concat(coalesce(nullif(current_setting('application_name'), ''), 'sql'),
                                 '@', coalesce(host(inet_client_addr()), 'local'));
    must_be_sealed boolean;
    max_bytes integer;
    bound text;
    fault text;
    first_id uuid;
    digest bigint;
BEGIN
    SELECT s.require_sealed, s.max_payload_bytes INTO must_be_sealed, max_bytes FROM webhook_publish_settings s;
    IF must_be_sealed THEN
        RAISE EXCEPTION USING ERRCODE = 'insufficient_privilege',
            MESSAGE = 'only sealed payloads are accepted here (FENCEPOST_REQUIRE_SEALED)',
            HINT = 'Publish with fencepost.publish() or POST /api/v1/events, which seal first.';
    ELSIF refs IS NOT NULL THEN
        refs := fencepost_checked_refs(refs);
    END IF;
    IF NOT (is_valid_json IS TRUE AND subscription IS NULL
            AND fencepost_is_usual(event_type, content_type, idempotency_key, size, max_bytes, tenant, node)) THEN
        bound := nullif(current_setting('fencepost.tenant', true), '');
        tenant := coalesce(tenant, bound);
        fault := coalesce(fencepost_event_fault(event_type, content_type, idempotency_key, size, max_bytes, false),
                          CASE WHEN is_valid_json IS NOT TRUE THEN fencepost_json_fault(payload, content_type) END,
                          fencepost_node_fault(node),
                          fencepost_address_fault(tenant, subscription, bound));
        IF fault IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
        END IF;
    END IF;

    IF idempotency_key IS NOT NULL THEN
        first_id := (fencepost_take_key(idempotency_key, tenant, new_id, NULL)).first_id;
        -- The id of the key's event salts it, so that it does not show which events have the same payload.
        -- It catches mistakes, for which SHA-256 costs too much. This is the hash of hash partitions, which no upgrade changes.
        digest := hash_array_extended(ARRAY[payload], uuid_hash_extended(coalesce(first_id, new_id), bigint '0'));
        IF first_id IS NOT NULL THEN
            IF fencepost_is_alike(first_id, event_type, content_type, size, subscription)
               AND (SELECT e.payload_digest = digest FROM webhook_events e WHERE e.id = first_id) IS NOT FALSE THEN
                RETURN first_id;
            END IF;
            RAISE EXCEPTION USING ERRCODE = 'unique_violation', CONSTRAINT = 'webhook_idempotency_keys_pkey',
                MESSAGE = 'idempotency_key was used before, with another event type, content type or payload, '
                    'or for another subscription';
        END IF;
    END IF;
    RETURN fencepost_insert_events(
        node, moment, new_id, event_type, content_type, size, idempotency_key, tenant, subscription, payload, refs, digest);
END $$;


-- Returns a string if it holds a JSON object, array or quoted string. That is sent as the JSON, as publish() sends it.
CREATE FUNCTION fencepost_json_in_string(string text) RETURNS text
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    IF string !~ E'^[\\uFEFF \\t\\r\\n]*[[{"]' THEN
        RETURN NULL;
    END IF;
    -- This block writes nothing, so its subtransaction gets no id. (IS JSON needs PostgreSQL 16.)
    BEGIN
        -- A byte order mark, NaN and too deep a nesting count as JSON here, so that they are refused later.
        PERFORM regexp_replace(regexp_replace(string, E'^\\uFEFF', ''), 'NaN|Infinity', '0', 'g')::json;
    EXCEPTION
        WHEN statement_too_complex THEN
            NULL;
        WHEN data_exception THEN
            RETURN NULL;
    END;
    RETURN string;
END $$;


-- Checks the encrypted events at some places of a batch, takes their idempotency keys, and has them inserted: all or none.
CREATE FUNCTION fencepost_publish_batch(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[], places integer[], traces text[] DEFAULT NULL::text[], published_at timestamp with time zone[] DEFAULT NULL::timestamp with time zone[]) RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    fault text;
    refusals text[];
    n integer;
    earlier record;
    first_ids uuid[] := event_ids;   -- for each event, the one that owns its key
    first_macs bytea[];
BEGIN
    FOREACH n IN ARRAY places LOOP
        fault := coalesce(
            CASE WHEN event_ids[n] IS NULL THEN 'event_id must not be null' END,
            fencepost_event_fault(event_types[n], content_types[n], idempotency_keys[n], payload_bytes[n], max_bytes, false),
            fencepost_sealing_fault(payload_bytes[n], key_ids[n], sealed[n]));
        IF fault IS NOT NULL THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
                MESSAGE = fault || CASE WHEN cardinality(event_ids) > 1 THEN format(' (event %s)', n) ELSE '' END;
        END IF;
    END LOOP;
    fault := coalesce(
        fencepost_node_fault(node),
        CASE WHEN cardinality(tenants) IS DISTINCT FROM cardinality(event_ids) THEN 'tenants must have one element for each event' END,
        (SELECT max(fencepost_sealed_refs_fault(refs[i])) FROM unnest(places) i WHERE refs[i] IS NOT NULL));
    IF fault IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
    END IF;
    refusals := fencepost_address_faults(tenants, subscriptions, bound);
    RETURN QUERY
    SELECT i::bigint, NULL::uuid, false, false, NULL::bytea, refusals[i] FROM unnest(places) i WHERE refusals[i] IS NOT NULL LIMIT 1;
    IF FOUND THEN
        RETURN;
    END IF;
    tenants := array_replace(tenants, NULL, bound);

    -- One order for all batches, so that two of them never deadlock.
    FOR n IN SELECT i FROM unnest(places) i WHERE idempotency_keys[i] IS NOT NULL
              ORDER BY tenants[i] IS NOT NULL, idempotency_keys[i], tenants[i], i LOOP
        earlier := fencepost_take_key(idempotency_keys[n], tenants[n], event_ids[n], macs[n]);
        first_ids[n] := coalesce(earlier.first_id, event_ids[n]);
        first_macs[n] := earlier.first_mac;
    END LOOP;
    PERFORM fencepost_insert_events(
        node, fencepost_now(), places => ARRAY(SELECT i FROM unnest(places) i WHERE first_ids[i] = event_ids[i]),
        event_ids => event_ids, event_types => event_types, content_types => content_types, sizes => payload_bytes,
        key_ids => key_ids, payloads => sealed, idempotency_keys => idempotency_keys, tenants => tenants,
        subscriptions => subscriptions, refs => refs, traces => traces, published_at => published_at);

    RETURN QUERY
    SELECT i::bigint, first_ids[i], first_ids[i] <> event_ids[i],
           first_ids[i] = event_ids[i]
           OR fencepost_is_alike(first_ids[i], event_types[i], content_types[i], payload_bytes[i], subscriptions[i]),
           first_macs[i], NULL::text
      FROM unnest(places) i;
END $$;


-- The only function that inserts events, with their payloads, references and outbox rows. Its callers have checked them.
CREATE FUNCTION fencepost_insert_events(at_node text, moment timestamp with time zone, new_id uuid DEFAULT NULL::uuid, event_type text DEFAULT NULL::text, content_type text DEFAULT NULL::text, payload_bytes integer DEFAULT NULL::integer, idempotency_key text DEFAULT NULL::text, tenant text DEFAULT NULL::text, subscription uuid DEFAULT NULL::uuid, payload bytea DEFAULT NULL::bytea, clear_refs jsonb DEFAULT NULL::jsonb, digest bigint DEFAULT NULL::bigint, key_id text DEFAULT NULL::text, sealed_refs bytea DEFAULT NULL::bytea, places integer[] DEFAULT NULL::integer[], event_ids uuid[] DEFAULT NULL::uuid[], event_types text[] DEFAULT NULL::text[], content_types text[] DEFAULT NULL::text[], sizes integer[] DEFAULT NULL::integer[], key_ids text[] DEFAULT NULL::text[], payloads bytea[] DEFAULT NULL::bytea[], idempotency_keys text[] DEFAULT NULL::text[], tenants text[] DEFAULT NULL::text[], subscriptions uuid[] DEFAULT NULL::uuid[], refs bytea[] DEFAULT NULL::bytea[], traces text[] DEFAULT NULL::text[], published_at timestamp with time zone[] DEFAULT NULL::timestamp with time zone[]) RETURNS uuid
    LANGUAGE plpgsql
    AS $_$
#variable_conflict use_variable
DECLARE
    session_parent text;
    session_state text;
BEGIN
    IF current_setting('synchronous_commit') = 'off' THEN   -- nothing is acknowledged before it is on disk
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    IF coalesce(nullif(current_setting('fencepost.traceparent', true), ''), current_setting('fencepost.tracestate', true)) <> '' THEN
        session_parent := substring(current_setting('fencepost.traceparent', true),
                                    '^(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?=-|$)');
        session_state := substring(left(current_setting('fencepost.tracestate', true), 8193), E'^[\\t -~]+$');
    END IF;

    -- Through arrays, one event would cost its transaction 5 to 10 percent more.
    IF places IS NULL THEN
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, idempotency_key, tenant, only_subscription_id, node, created_at,
                sealed_by, traceparent, tracestate, payload_digest)
        VALUES (new_id, event_type, content_type, payload_bytes, idempotency_key, tenant, subscription, at_node, moment,
                CASE WHEN key_id IS NULL THEN 'fan-out' ELSE 'producer' END, session_parent, session_state, digest);
        IF key_id IS NOT NULL THEN
            INSERT INTO webhook_payloads (event_id, key_id, sealed) VALUES (new_id, key_id, payload);
            payload := NULL;
        END IF;
        IF clear_refs IS NOT NULL OR sealed_refs IS NOT NULL THEN
            INSERT INTO webhook_references (event_id, clear, sealed) VALUES (new_id, clear_refs, sealed_refs);
        END IF;
        INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at) VALUES (new_id, tenant, payload, moment);
        RETURN new_id;
    END IF;

    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, tenant, only_subscription_id, node, created_at,
            sealed_by, traceparent, tracestate, relayed_at)
    SELECT event_ids[n], event_types[n], content_types[n], sizes[n], idempotency_keys[n], tenants[n], subscriptions[n], at_node,
           coalesce(published_at[n], moment), CASE WHEN published_at IS NULL THEN 'producer' ELSE 'relay' END,
           coalesce(left(traces[n], 55), session_parent), coalesce(nullif(split_part(traces[n], E'\n', 2), ''), session_state),
           CASE WHEN published_at IS NOT NULL THEN moment END
      FROM unnest(places) n;
    INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT event_ids[n], key_ids[n], payloads[n] FROM unnest(places) n;
    IF num_nonnulls(VARIADIC refs) > 0 THEN
        INSERT INTO webhook_references (event_id, sealed) SELECT event_ids[n], refs[n] FROM unnest(places) n WHERE refs[n] IS NOT NULL;
    END IF;
    INSERT INTO webhook_tenant_outbox (event_id, tenant, created_at) SELECT event_ids[n], tenants[n], moment FROM unnest(places) n;
    RETURN NULL;
END $_$;


-- Whether an event is of the usual kind, in which the functions below would find no fault. Asking them costs more.
CREATE FUNCTION fencepost_is_usual(event_type text, content_type text, idempotency_key text, payload_bytes integer, max_bytes integer, for_tenant text, node text) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $_$
BEGIN
    IF (fencepost_is_event_type(event_type) AND NOT event_type ^@ 'fencepost.'
        AND content_type = 'application/json'
        AND payload_bytes BETWEEN 0 AND max_bytes
        AND (idempotency_key IS NULL OR octet_length(idempotency_key) <= 255 AND idempotency_key COLLATE "C" ~ '^[!-~]+$')
        AND fencepost_is_plain_tenant(for_tenant) IS NOT FALSE
        AND octet_length(node) <= 128 AND node COLLATE "C" ~ '^[ -~]+$'
        AND coalesce(current_setting('fencepost.tenant', true), '') = '') IS NOT TRUE THEN
        RETURN false;
    ELSIF for_tenant IS NOT NULL THEN
        PERFORM FROM webhook_tenants t WHERE t.id = for_tenant AND t.removed_at IS NOT NULL;
    END IF;
    RETURN NOT FOUND;
END $_$;


-- Whether a tenant's id is valid without a closer look.
CREATE FUNCTION fencepost_is_plain_tenant(tenant text) RETURNS boolean
    LANGUAGE sql IMMUTABLE
    RETURN ((octet_length(tenant) <= 128) AND ((tenant COLLATE "C") ~ '^[!-~]+$'::text) AND (tenant <> '*'::text));


-- Returns why an event's type, content type, idempotency key or size is refused, or NULL.
CREATE FUNCTION fencepost_event_fault(event_type text, content_type text, idempotency_key text, payload_bytes integer, max_bytes integer, is_test boolean) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    AS $_$
BEGIN
    IF fencepost_is_event_type(event_type) IS NOT TRUE THEN
        RETURN CASE WHEN event_type IS NULL THEN 'event_type must not be null' ELSE
            'event_type must be words of letters, digits, _, - and : with dots or slashes between, at most 128 characters' END;
    ELSIF event_type LIKE 'fencepost.%' AND NOT is_test THEN
        RETURN 'event_type must not begin with fencepost., which is for our own events';
    END IF;
    IF content_type IS DISTINCT FROM 'application/json' THEN
        IF content_type IS NULL THEN
            RETURN 'content_type must not be null';
        -- RFC 9110 section 8.3.1: it becomes a header, so nothing else may pass.
        ELSIF length(content_type) > 255 OR content_type !~ '^[A-Za-z0-9!#$&^_.+-]+/[A-Za-z0-9!#$&^_.+-]+'
                '( *; *[A-Za-z0-9!#$&^_.+-]+=([A-Za-z0-9!#$&^_.+-]+|"[] !#-[^-~]*"))*$' THEN
            RETURN 'content_type must be a media type such as application/json, at most 255 characters';
        END IF;
    END IF;
    IF octet_length(idempotency_key) > 255 OR idempotency_key !~ '^[!-~]+$' THEN
        RETURN 'idempotency_key must be 1 to 255 visible ASCII characters, without spaces';
    END IF;
    max_bytes := coalesce(max_bytes, 262144);   -- a test database from a schema-only dump has no settings
    IF (payload_bytes BETWEEN 0 AND max_bytes) IS NOT TRUE THEN
        RETURN coalesce('payload has ' || payload_bytes::text || ' bytes, the limit is ' || max_bytes::text, 'payload must not be null');
    END IF;
    RETURN NULL;
END $_$;


-- Whether a text has the form of an event type.
CREATE FUNCTION fencepost_is_event_type(event_type text) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    AS $_$
BEGIN
    RETURN octet_length(event_type) <= 128 AND event_type COLLATE "C" ~ '^[A-Za-z0-9_:-]+([./][A-Za-z0-9_:-]+)*$';
END $_$;


-- Returns why an encrypted payload is refused, or NULL.
CREATE FUNCTION fencepost_sealing_fault(payload_bytes integer, key_id text, sealed bytea) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    AS $_$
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
END $_$;


-- The same for encrypted references.
CREATE FUNCTION fencepost_sealed_refs_fault(sealed bytea) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    AS $$
BEGIN
    RETURN CASE WHEN octet_length(sealed) NOT BETWEEN 1 AND 32768 THEN 'refs must be 1 to 32768 bytes when sealed' END;
END $$;


-- Returns references in clear with their numbers as text and without blank ones, or NULL for none. Raises an error for invalid ones.
CREATE FUNCTION fencepost_checked_refs(refs jsonb) RETURNS jsonb
    LANGUAGE plpgsql STABLE
    AS $_$
DECLARE
    names jsonb;
    name text;
    value text := refs::text;
    kept jsonb;
    total integer;
    blank text;
BEGIN
    -- Plain strings need no change, and 72 bytes of them can exceed no limit.
    IF octet_length(value) <= 72 AND value COLLATE "C" ~ '^[{](?:"[A-Za-z0-9_.-]+": "[A-Za-z0-9_.:/@-]+"(?:, )?)+[}]$' THEN
        RETURN refs;
    END IF;
    IF jsonb_typeof(refs) <> 'object' THEN
        IF refs = 'null' THEN
            RETURN NULL;
        END IF;
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
            MESSAGE = 'refs must be a JSON object of names and values';
    END IF;
    -- What Python's str.strip() removes, as UTF-8 in hex, which depends on no locale or encoding.
    blank := '^(?:0[9a-d]|1[c-f]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$';
    kept := '{}';
    total := 0;
    names := jsonb_path_query_array(refs, '$.keyvalue().key');
    FOR n IN 0 .. jsonb_array_length(names) - 1 LOOP
        name := names ->> n;
        value := refs ->> name;
        CONTINUE WHEN value IS NULL OR encode(convert_to(value, 'UTF8'), 'hex') ~ blank;
        IF jsonb_typeof(refs -> name) <> 'string' THEN   -- a whole number counts as its text
            value := substring(value FROM '^-?[0-9]+$');
        END IF;
        total := total + 1;
        IF (total <= 10 AND octet_length(name) <= 64 AND name ~ '^[A-Za-z0-9_.-]+$'
            AND fencepost_is_short_text(value)) IS NOT TRUE THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
                MESSAGE = 'refs must be at most 10 names of 1 to 64 letters, digits, _, - and dots, '
                    'each with a whole number or a string of 1 to 128 characters, without control characters';
        END IF;
        kept := kept || jsonb_build_object(name, value);
    END LOOP;
    RETURN nullif(kept, '{}');
END $_$;


-- Returns why a producer's name is refused, or NULL.
CREATE FUNCTION fencepost_node_fault(node text) RETURNS text
    LANGUAGE plpgsql IMMUTABLE
    AS $_$
BEGIN
    RETURN CASE WHEN (octet_length(node) <= 128 AND node ~ '^[ -~]+$') IS NOT TRUE THEN 'node must be 1 to 128 printable ASCII characters' END;
END $_$;


-- Takes an idempotency key for a new event, or returns the event that has it.
CREATE FUNCTION fencepost_take_key(new_key text, for_tenant text, new_id uuid, new_mac bytea, OUT first_id uuid, OUT first_mac bytea) RETURNS record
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


-- Whether an earlier event has the same type, content type, size and addressee.
CREATE FUNCTION fencepost_is_alike(first_id uuid, new_type text, new_content_type text, new_bytes integer, addressee uuid) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN (SELECT e.event_type = new_type AND e.content_type = new_content_type AND e.payload_bytes = new_bytes
                   AND e.only_subscription_id IS NOT DISTINCT FROM addressee
              FROM webhook_events e WHERE e.id = first_id) IS NOT FALSE;
END $$;


-- Returns the first event that may not go where it is addressed, and why.
CREATE FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) RETURNS TABLE(place bigint, refusal text)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN QUERY
    SELECT f.n, f.fault
      FROM unnest(fencepost_address_faults(tenants COLLATE "default", subscriptions, nullif(current_setting('fencepost.tenant', true), '')))
           WITH ORDINALITY AS f(fault, n)
     WHERE f.fault IS NOT NULL LIMIT 1;
END $$;


-- Returns for each event of a batch why it may not go where it is addressed, or NULL.
CREATE FUNCTION fencepost_address_faults(tenants text[], subscriptions uuid[], bound text) RETURNS text[]
    LANGUAGE plpgsql STABLE
    SET enable_seqscan TO 'off'
    AS $$
BEGIN
    RETURN ARRAY(
        SELECT CASE WHEN bound IS NOT NULL OR subscriptions[n] IS NOT NULL OR NOT fencepost_is_plain_tenant(tenants[n])
                         OR (SELECT t.removed_at FROM webhook_tenants t WHERE t.id = tenants[n]) IS NOT NULL
                    THEN fencepost_address_fault(coalesce(tenants[n], bound), subscriptions[n], bound) END
          FROM generate_series(1, greatest(cardinality(tenants), cardinality(subscriptions))) n);
END $$;


-- Returns why an event may not go to a tenant or subscription, or NULL.
CREATE FUNCTION fencepost_address_fault(for_tenant text, for_subscription uuid, bound text) RETURNS text
    LANGUAGE plpgsql STABLE
    AS $_$
DECLARE
    space text;
BEGIN
    IF for_tenant IS NOT NULL THEN
        IF octet_length(for_tenant) > 128 OR for_tenant COLLATE "C" !~ '^[!-~]+$' THEN   -- most ids need no closer look
            IF NOT fencepost_is_short_text(for_tenant) THEN
                RETURN 'tenant must be 1 to 128 characters, without control characters';
            END IF;
            -- The spaces that Python's str.strip() removes, as UTF-8 in hex, which depends on no locale or encoding.
            space := '(?:20|c2a0|e19a80|e2808[0-9a]|e280af|e2819f|e38080)';
            IF encode(convert_to(for_tenant, 'UTF8'), 'hex') ~ format('^%1$s|%1$s$', space) THEN
                -- A tenant that only has events has no row.
                IF NOT EXISTS (SELECT FROM webhook_tenants t WHERE t.id = for_tenant)
                   AND (SELECT true FROM webhook_events e WHERE e.tenant BETWEEN for_tenant AND for_tenant
                         ORDER BY e.tenant, e.id LIMIT 1) IS NULL THEN
                    RETURN 'tenant must not begin or end with a space';
                END IF;
            END IF;
        END IF;
        IF for_tenant = '*' THEN
            RETURN 'tenant must name one tenant; * is for subscriptions';
        ELSIF for_tenant <> bound THEN
            RETURN 'tenant must be the one that this transaction is bound to';
        END IF;
        PERFORM FROM webhook_tenants t WHERE t.id = for_tenant AND t.removed_at IS NOT NULL;
        IF FOUND THEN
            RETURN 'tenant was removed; its events are refused until it is created again';
        END IF;
    END IF;
    IF for_subscription IS NOT NULL THEN
        IF (SELECT s.removed_at IS NULL AND (s.tenant IS NOT DISTINCT FROM for_tenant OR s.tenant = '*' AND bound IS NULL)
              FROM webhook_subscriptions s WHERE s.id = for_subscription) IS NOT TRUE THEN
            RETURN 'subscription must be the id of a subscription with the same tenant as the event';
        END IF;
    END IF;
    RETURN NULL;
END $_$;


-- Returns why a JSON payload is refused, or NULL. It never quotes the payload.
CREATE FUNCTION fencepost_json_fault(payload bytea, content_type text) RETURNS text
    LANGUAGE plpgsql STABLE
    AS $_$
DECLARE
    too_deep CONSTANT text := 'payload: JSON may be nested 64 deep at most';
    source text;
    parsed json;
    brackets text;
BEGIN
    IF content_type <> 'application/json' THEN
        IF lower(btrim(split_part(content_type, ';', 1)) COLLATE "C") !~ '^application/json$|[+]json$' THEN
            RETURN NULL;
        ELSIF btrim(substring(lower(content_type COLLATE "C") FROM '; *charset="?([^;"]*)')) NOT IN ('utf-8', 'utf8') THEN
            RETURN 'content_type: JSON must be UTF-8; other charsets are refused';
        END IF;
    END IF;
    IF substring(payload FOR 3) = decode('efbbbf', 'hex') THEN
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
END $_$;


-- The settings that the publishing functions enforce. `fencepost migrate` and `fencepost compression` write them.
CREATE TABLE webhook_publish_settings (
    is_only_row boolean DEFAULT true NOT NULL,
    require_sealed boolean DEFAULT false NOT NULL,
    max_payload_bytes integer DEFAULT 262144 NOT NULL,
    compress boolean DEFAULT false NOT NULL,
    CONSTRAINT webhook_publish_settings_is_only_row_check CHECK (is_only_row),
    CONSTRAINT webhook_publish_settings_max_payload_bytes_check CHECK ((max_payload_bytes > 0))
);
ALTER TABLE ONLY webhook_publish_settings
    ADD CONSTRAINT webhook_publish_settings_pkey PRIMARY KEY (is_only_row);


-- Tells producers whether to compress payloads before they encrypt them.
CREATE FUNCTION webhook_is_compressing() RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN (SELECT s.compress FROM webhook_publish_settings s) IS TRUE;
END $$;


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
   FROM ((webhook_tenant_outbox o
     JOIN webhook_events e ON ((e.id = o.event_id)))
     LEFT JOIN webhook_references r ON ((r.event_id = e.id)))
  ORDER BY o.id;


-- Idempotency keys, unique within each tenant, which is '' for none. The mac tells whether a repeat has the same content.
CREATE TABLE webhook_idempotency_keys (
    key text NOT NULL COLLATE pg_catalog."C",
    tenant text DEFAULT ''::text NOT NULL COLLATE pg_catalog."C",
    event_id uuid NOT NULL,
    mac bytea
)
WITH (fillfactor='50');
ALTER TABLE ONLY webhook_idempotency_keys
    ADD CONSTRAINT webhook_idempotency_keys_pkey PRIMARY KEY (key, tenant);
CREATE INDEX webhook_idempotency_keys_of_tenant ON webhook_idempotency_keys USING btree (tenant, event_id) INCLUDE (key) WHERE (tenant <> ''::text);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_idempotency_keys AS
 SELECT key,
    tenant,
    event_id,
    mac
   FROM webhook_idempotency_keys r
  WHERE ((tenant = fencepost_tenant()) AND (tenant <> ''::text) AND ( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id)) AND (NOT webhook_is_withheld(event_id)));


-- Whether an idempotency key is taken.
CREATE FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) RETURNS boolean
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
SELECT EXISTS (SELECT FROM webhook_idempotency_keys k
                WHERE k.key = idempotency_key AND k.tenant = coalesce(fencepost_tenant(), for_tenant, ''))
$$;
