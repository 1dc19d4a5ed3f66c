-- On a new connection, most of a publish is looking up names. Here that is avoided by bodies that are stored parsed, and
-- by operands of the same type. An operator on two different types costs a search through all operators of its name.
CREATE OR REPLACE FUNCTION fencepost_uuid7(at timestamptz) RETURNS uuid LANGUAGE sql PARALLEL SAFE
    -- The milliseconds, the version, and what follows the version in a random UUID.
    RETURN (lpad(to_hex((date_part('epoch', at) * float8 '1e6')::bigint / bigint '1000'), 12, '0') || '7'
            || right(gen_random_uuid()::text, 21))::uuid;

CREATE OR REPLACE FUNCTION fencepost_is_misdated(id uuid, created_at timestamptz) RETURNS boolean LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN sign(abs(('x' || encode(uuid_send(id), 'hex'))::bit(48)::bigint
                    - date_part('epoch', created_at - 'epoch'::timestamptz) * float8 '1000') - float8 '3599000') = float8 '1';

-- It names the schema, because setting search_path costs more than the rest.
DO $do$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION webhook_is_worker_asleep() RETURNS boolean LANGUAGE plpgsql AS %L', format($$
BEGIN
    RETURN pg_sequence_last_value(%L)::float8 > date_part('epoch', %I.fencepost_now());
END $$, format('%I.webhook_asleep_until', current_schema()), current_schema()));
END $do$;

CREATE FUNCTION fencepost_insert_events(
    at_node text, moment timestamptz,
    -- One event. It is in clear if it has no key_id.
    new_id uuid DEFAULT NULL, event_type text DEFAULT NULL, content_type text DEFAULT NULL, payload_bytes integer DEFAULT NULL,
    idempotency_key text DEFAULT NULL, tenant text DEFAULT NULL, subscription uuid DEFAULT NULL, payload bytea DEFAULT NULL,
    clear_refs jsonb DEFAULT NULL, digest bigint DEFAULT NULL, key_id text DEFAULT NULL, sealed_refs bytea DEFAULT NULL,
    -- Or the sealed events at these places of a batch.
    places integer[] DEFAULT NULL, event_ids uuid[] DEFAULT NULL, event_types text[] DEFAULT NULL, content_types text[] DEFAULT NULL,
    sizes integer[] DEFAULT NULL, key_ids text[] DEFAULT NULL, payloads bytea[] DEFAULT NULL, idempotency_keys text[] DEFAULT NULL,
    tenants text[] DEFAULT NULL, subscriptions uuid[] DEFAULT NULL, refs bytea[] DEFAULT NULL, traces text[] DEFAULT NULL,
    published_at timestamptz[] DEFAULT NULL) RETURNS uuid
    LANGUAGE plpgsql
    AS $$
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
END $$;

CREATE FUNCTION fencepost_is_plain_tenant(tenant text) RETURNS boolean LANGUAGE sql IMMUTABLE
    RETURN octet_length(tenant) <= 128 AND tenant COLLATE "C" ~ '^[!-~]+$' AND tenant <> '*';

CREATE FUNCTION fencepost_is_usual(
    event_type text, content_type text, idempotency_key text, payload_bytes integer, max_bytes integer, for_tenant text, node text)
    RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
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
END $$;

CREATE FUNCTION fencepost_publish_clear(
    event_type text, content_type text, idempotency_key text, tenant text, subscription uuid, payload bytea, refs jsonb,
    is_valid_json boolean) RETURNS uuid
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

CREATE OR REPLACE FUNCTION webhook_publish(
    event_type text, payload bytea, content_type text DEFAULT 'application/json', idempotency_key text DEFAULT NULL,
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    -- A tenant read from the caller's column brings that column's collation, which would conflict with ours.
    RETURN fencepost_publish_clear(event_type, content_type, idempotency_key, tenant COLLATE "default", subscription, payload, refs, false);
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_json(
    event_type text, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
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
END $$;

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

CREATE OR REPLACE FUNCTION webhook_publish_sealed_for(
    event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea,
    mac bytea, node text, tenant text, refs bytea, subscription uuid)
    RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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

CREATE OR REPLACE FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) RETURNS TABLE(place bigint, refusal text)
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN QUERY
    SELECT f.n, f.fault
      FROM unnest(fencepost_address_faults(tenants COLLATE "default", subscriptions, nullif(current_setting('fencepost.tenant', true), '')))
           WITH ORDINALITY AS f(fault, n)
     WHERE f.fault IS NOT NULL LIMIT 1;
END $$;

CREATE FUNCTION fencepost_publish_batch(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[],
    sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[], places integer[],
    traces text[] DEFAULT NULL, published_at timestamptz[] DEFAULT NULL)
    RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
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

CREATE OR REPLACE FUNCTION webhook_publish_sealed_many_for(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[],
    sealed bytea[], macs bytea[], node text, tenants text[], refs bytea[], subscriptions uuid[])
    RETURNS TABLE(place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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

CREATE OR REPLACE FUNCTION webhook_publish_sealed_many(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[],
    sealed bytea[], macs bytea[], node text)
    RETURNS TABLE(first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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

CREATE OR REPLACE FUNCTION webhook_erase_references() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF EXISTS (SELECT FROM webhook_tenant_outbox o WHERE o.event_id = NEW.id) THEN
        RETURN NULL;   -- refused: fan-out would store its payload again
    END IF;
    DELETE FROM webhook_references r WHERE r.event_id = NEW.id;
    NEW.payload_digest := NULL;
    RETURN NEW;
END $$;

-- This comes last, because it blocks publishing.
ALTER TABLE webhook_events ADD COLUMN payload_digest bigint;

