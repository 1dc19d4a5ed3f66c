-- A function in SQL that cannot be inlined is parsed again for every statement. One in PL/pgSQL is parsed once.
CREATE FUNCTION fencepost_stable_clock() RETURNS timestamptz LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RETURN pg_catalog.clock_timestamp();
END $$;

-- This one is inlined. It stays in SQL, because a statement that is running would read a new body in the old language.
CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE PARALLEL SAFE RETURN fencepost_stable_clock();

-- Each rule of publishing is one of the following functions. PostgreSQL prepares an expression of theirs when a transaction first
-- reaches it, so rare cases have expressions of their own. A pattern that counts, such as {1,255}, takes 25 times as long as one
-- that does not. No pattern has a backslash, whose meaning a caller's standard_conforming_strings would decide. Faults never quote
-- values, because they end up in logs.

CREATE OR REPLACE FUNCTION fencepost_is_short_text(value text) RETURNS boolean LANGUAGE sql STABLE PARALLEL SAFE AS $$
SELECT CASE WHEN value COLLATE "C" ~ '^[!-~]+$' THEN octet_length(value) <= 128
            ELSE btrim(value) <> '' AND length(convert_to(value, 'UTF8'), 'UTF8') <= 128
                 AND encode(convert_to(value, 'UTF8'), 'hex') !~ '^(?:..)*(?:[01]|7f|c2[89]|e280a[89a-e]|e281a[6-9])' END $$;

CREATE FUNCTION fencepost_is_event_type(event_type text) RETURNS boolean LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
BEGIN
    RETURN octet_length(event_type) <= 128 AND event_type COLLATE "C" ~ '^[A-Za-z0-9_:-]+([./][A-Za-z0-9_:-]+)*$';
END $$;

CREATE FUNCTION fencepost_event_fault(
    event_type text, content_type text, idempotency_key text, payload_bytes integer, max_bytes integer, is_test boolean)
RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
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
END $$;

CREATE FUNCTION fencepost_sealing_fault(payload_bytes integer, key_id text, sealed bytea) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    IF key_id IS NULL OR sealed IS NULL THEN
        RETURN 'key_id and sealed must not be null';
    ELSIF octet_length(key_id) > 32 OR key_id !~ '^[A-Za-z0-9_-]+$' THEN
        RETURN 'key_id must be 1 to 32 letters, digits, _ and -';
    -- Sealing adds little: what is stored is about as long as was claimed.
    ELSIF octet_length(sealed) NOT BETWEEN payload_bytes AND payload_bytes + 1024 THEN
        RETURN 'sealed must be as long as the payload and what sealing adds to it';
    END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION fencepost_node_fault(node text) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN CASE WHEN (octet_length(node) <= 128 AND node ~ '^[ -~]+$') IS NOT TRUE THEN 'node must be 1 to 128 printable ASCII characters' END;
END $$;

CREATE FUNCTION fencepost_sealed_refs_fault(sealed bytea) RETURNS text LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN CASE WHEN octet_length(sealed) NOT BETWEEN 1 AND 32768 THEN 'refs must be 1 to 32768 bytes when sealed' END;
END $$;

CREATE FUNCTION fencepost_checked_refs(refs jsonb) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
DECLARE
    pairs jsonb;
    name text;
    value text;
BEGIN
    IF jsonb_typeof(refs) <> 'object' THEN
        IF refs = 'null' THEN
            RETURN NULL;
        END IF;
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = 'refs must be a JSON object of names and values';
    END IF;
    pairs := jsonb_path_query_array(refs, '$.keyvalue().key');
    FOR n IN 0 .. jsonb_array_length(pairs) - 1 LOOP
        name := pairs ->> n;
        value := refs ->> name;
        IF jsonb_typeof(refs -> name) <> 'string' THEN   -- a whole number counts as its text
            value := substring(value FROM '^-?[0-9]+$');
            refs := refs || jsonb_build_object(name, value);
        END IF;
        IF (n < 10 AND octet_length(name) <= 64 AND name ~ '^[A-Za-z0-9_.-]+$' AND fencepost_is_short_text(value)) IS NOT TRUE THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
                MESSAGE = 'refs must be at most 10 names of 1 to 64 letters, digits, _, - and dots, '
                    'each with a whole number or a string of 1 to 128 characters, without control characters';
        END IF;
    END LOOP;
    RETURN CASE WHEN name IS NOT NULL THEN refs END;
END $$;

CREATE OR REPLACE FUNCTION fencepost_json_fault(payload bytea, content_type text) RETURNS text LANGUAGE plpgsql STABLE AS $_$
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

CREATE FUNCTION fencepost_address_fault(for_tenant text, for_subscription uuid, bound text) RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    IF for_tenant IS NOT NULL THEN
        IF NOT fencepost_is_short_text(for_tenant) THEN
            RETURN 'tenant must be 1 to 128 characters, without control characters';
        ELSIF for_tenant = '*' THEN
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
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[]) RETURNS TABLE (place bigint, refusal text)
LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
BEGIN
    FOR n IN 1 .. greatest(cardinality(tenants), cardinality(subscriptions), 0) LOOP
        refusal := fencepost_address_fault(coalesce(tenants[n], bound), subscriptions[n], bound);
        IF refusal IS NOT NULL THEN
            place := n;
            RETURN NEXT;
            RETURN;
        END IF;
    END LOOP;
END $$;

-- The first transaction to insert a key owns it. The others wait here for that transaction, and then lock its key, so that nobody
-- removes the event that they return. A key that has vanished meanwhile is tried again.
CREATE FUNCTION fencepost_take_key(new_key text, for_tenant text, new_id uuid, new_mac bytea, OUT first_id uuid, OUT first_mac bytea)
LANGUAGE plpgsql AS $$
BEGIN
    LOOP
        IF for_tenant IS NULL THEN
            INSERT INTO webhook_idempotency_keys (key, event_id, mac) VALUES (new_key, new_id, new_mac) ON CONFLICT DO NOTHING;
            EXIT WHEN FOUND;
            SELECT k.event_id, k.mac INTO first_id, first_mac FROM webhook_idempotency_keys k WHERE k.key = new_key FOR KEY SHARE;
        ELSE
            INSERT INTO webhook_tenant_idempotency_keys (key, tenant, event_id, mac) VALUES (new_key, for_tenant, new_id, new_mac)
                ON CONFLICT DO NOTHING;
            EXIT WHEN FOUND;
            SELECT k.event_id, k.mac INTO first_id, first_mac FROM webhook_tenant_idempotency_keys k
             WHERE k.key = new_key AND k.tenant = for_tenant FOR KEY SHARE;
        END IF;
        EXIT WHEN FOUND;
    END LOOP;
END $$;

CREATE FUNCTION fencepost_is_alike(first_id uuid, new_type text, new_content_type text, new_bytes integer, addressee uuid)
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    RETURN (SELECT e.event_type = new_type AND e.content_type = new_content_type AND e.payload_bytes = new_bytes
                   AND e.only_subscription_id IS NOT DISTINCT FROM addressee
              FROM webhook_events e WHERE e.id = first_id) IS NOT FALSE;
END $$;

-- Arrays, and statements that could take a thousand rows, would make one event cost half as much again.
CREATE FUNCTION fencepost_take_in_one(
    new_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, max_bytes integer, clear bytea,
    key_id text, sealed bytea, mac bytea, at_node text, tenant text, subscription uuid, clear_refs jsonb, sealed_refs bytea,
    moment timestamptz, OUT event_id uuid, OUT is_duplicate boolean, OUT is_alike boolean, OUT first_mac bytea, OUT refusal text)
LANGUAGE plpgsql AS $$
#variable_conflict use_variable
DECLARE
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    fault text;
    earlier record;
BEGIN
    fault := coalesce(
        CASE WHEN new_id IS NULL THEN 'event_id must not be null' END,
        fencepost_event_fault(event_type, content_type, idempotency_key, payload_bytes, max_bytes, false),
        CASE WHEN clear IS NULL THEN fencepost_sealing_fault(payload_bytes, key_id, sealed) ELSE fencepost_json_fault(clear, content_type) END,
        fencepost_node_fault(at_node),
        CASE WHEN sealed_refs IS NOT NULL THEN fencepost_sealed_refs_fault(sealed_refs) END);
    IF fault IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
    END IF;
    tenant := coalesce(tenant, bound);
    refusal := fencepost_address_fault(tenant, subscription, bound);
    is_duplicate := false;
    is_alike := refusal IS NULL;
    IF refusal IS NOT NULL THEN
        RETURN;
    ELSIF idempotency_key IS NOT NULL THEN
        earlier := fencepost_take_key(idempotency_key, tenant, new_id, mac);
        IF earlier.first_id <> new_id THEN
            event_id := earlier.first_id;
            first_mac := earlier.first_mac;
            is_duplicate := true;
            is_alike := fencepost_is_alike(event_id, event_type, content_type, payload_bytes, subscription);
            RETURN;
        END IF;
    END IF;

    event_id := new_id;
    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, tenant, created_at)
    VALUES (new_id, event_type, content_type, payload_bytes, idempotency_key, at_node, CASE WHEN clear IS NULL THEN 'producer' END,
            subscription, tenant, moment);
    IF clear IS NULL THEN
        INSERT INTO webhook_payloads (event_id, key_id, sealed) VALUES (new_id, key_id, sealed);
    END IF;
    IF clear_refs IS NOT NULL OR sealed_refs IS NOT NULL THEN
        INSERT INTO webhook_references (event_id, clear, sealed) VALUES (new_id, clear_refs, sealed_refs);
    ELSIF tenant IS NULL AND subscription IS NULL THEN
        INSERT INTO webhook_outbox (event_id, payload, created_at) VALUES (new_id, clear, moment);
        RETURN;
    END IF;
    INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at) VALUES (new_id, tenant, clear, moment);
END $$;

CREATE OR REPLACE FUNCTION fencepost_take_in_for(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[],
    key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], clear_refs jsonb[],
    sealed_refs bytea[], is_test boolean DEFAULT false)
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

    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, tenant, created_at)
    SELECT event_ids[i], event_types[i], content_types[i], payload_bytes[i], idempotency_keys[i], at_node,
           CASE WHEN clear[i] IS NULL THEN 'producer' END, subscriptions[i], tenants[i], moment
      FROM unnest(fresh) i;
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

CREATE OR REPLACE FUNCTION webhook_publish(
    event_type text, payload bytea, content_type text DEFAULT 'application/json', idempotency_key text DEFAULT NULL,
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    must_be_sealed boolean;
    max_bytes integer;
    taken record;
BEGIN
    SELECT s.require_sealed, s.max_payload_bytes INTO must_be_sealed, max_bytes FROM webhook_publish_settings s;
    IF must_be_sealed THEN
        RAISE EXCEPTION USING ERRCODE = 'insufficient_privilege',
            MESSAGE = 'only sealed payloads are accepted here (FENCEPOST_REQUIRE_SEALED)',
            HINT = 'Publish with fencepost.publish() or POST /api/v1/events, which seal first.';
    END IF;
    -- A tenant read from the caller's column brings that column's collation, which would conflict with ours.
    taken := fencepost_take_in_one(
        fencepost_uuid7(moment), event_type, content_type, idempotency_key, octet_length(payload), max_bytes, payload, NULL, NULL, NULL,
        concat(coalesce(nullif(current_setting('application_name'), ''), 'sql'), '@', coalesce(host(inet_client_addr()), 'local')),
        tenant COLLATE "default", subscription, CASE WHEN refs IS NOT NULL THEN fencepost_checked_refs(refs) END, NULL, moment);
    IF taken.is_alike THEN
        RETURN taken.event_id;
    ELSIF taken.refusal IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = taken.refusal;
    END IF;
    RAISE EXCEPTION USING ERRCODE = 'unique_violation',
        MESSAGE = 'idempotency_key was used before, with another event type, content type or payload, or for another subscription',
        CONSTRAINT = 'webhook_idempotency_keys_pkey';
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_sealed_for(
    event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea,
    mac bytea, node text, tenant text, refs bytea, subscription uuid)
RETURNS TABLE (place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    max_bytes integer;
    taken record;
BEGIN
    SELECT s.max_payload_bytes INTO max_bytes FROM webhook_publish_settings s;
    taken := fencepost_take_in_one(event_id, event_type, content_type, idempotency_key, payload_bytes, max_bytes, NULL, key_id, sealed,
                                   mac, node, tenant COLLATE "default", subscription, NULL, refs, fencepost_now());
    place := 1;
    first_event_id := taken.event_id;
    is_duplicate := taken.is_duplicate;
    is_alike := taken.is_alike;
    first_mac := taken.first_mac;
    refusal := taken.refusal;
    RETURN NEXT;
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_sealed(
    event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text, sealed bytea,
    mac bytea, node text)
RETURNS TABLE (first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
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

-- PostgreSQL parses a constraint or a trigger's condition again for every statement, and a function only once.
CREATE FUNCTION webhook_is_worker_asleep() RETURNS boolean LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    RETURN pg_sequence_last_value('webhook_asleep_until') > date_part('epoch', fencepost_now());
END $$;
ALTER TABLE webhook_events
    DROP CONSTRAINT event_type_form, ADD CONSTRAINT event_type_form CHECK (fencepost_is_event_type(event_type)) NOT VALID;
DROP TRIGGER webhook_outbox_doorbell ON webhook_outbox;
CREATE CONSTRAINT TRIGGER webhook_outbox_doorbell AFTER INSERT ON webhook_outbox DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW WHEN (webhook_is_worker_asleep()) EXECUTE FUNCTION webhook_ring();
DROP TRIGGER webhook_tenant_outbox_doorbell ON webhook_tenant_outbox;
CREATE CONSTRAINT TRIGGER webhook_tenant_outbox_doorbell AFTER INSERT ON webhook_tenant_outbox DEFERRABLE INITIALLY DEFERRED
    FOR EACH ROW WHEN (webhook_is_worker_asleep()) EXECUTE FUNCTION webhook_ring();

-- A payload of a few kB stays in its row.
ALTER TABLE webhook_outbox SET (toast_tuple_target = 4064);
ALTER TABLE webhook_tenant_outbox SET (toast_tuple_target = 4064);
