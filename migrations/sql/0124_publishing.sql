-- PostgreSQL prepares a function's expression anew in every transaction that reaches it, which costs more than
-- evaluating it. So a usual event passes through few functions and few expressions.

CREATE FUNCTION fencepost_take_in_event(
    event_type text, content_type text, idempotency_key text, tenant text, subscription uuid, payload bytea,
    -- For an event in clear.
    clear_refs jsonb DEFAULT NULL, is_valid_json boolean DEFAULT false,
    -- For one that its producer has encrypted.
    is_sealed boolean DEFAULT false, new_id uuid DEFAULT NULL, payload_bytes integer DEFAULT NULL,
    key_id text DEFAULT NULL, mac bytea DEFAULT NULL, at_node text DEFAULT NULL, sealed_refs bytea DEFAULT NULL,
    OUT event_id uuid, OUT is_duplicate boolean, OUT is_alike boolean, OUT first_mac bytea, OUT refusal text)
LANGUAGE plpgsql AS $$
#variable_conflict use_variable
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    bound CONSTANT text := nullif(current_setting('fencepost.tenant', true), '');
    must_be_sealed boolean;
    max_bytes integer;
    sealer text;
    fault text;
    earlier record;
BEGIN
    -- Naming the fan-out here saves it an update. Dashboards of 0.5.0 would take that for "already encrypted", but
    -- they cannot run where payloads are compressed.
    SELECT s.require_sealed, s.max_payload_bytes, CASE WHEN s.compress THEN 'fan-out' END
      INTO must_be_sealed, max_bytes, sealer FROM webhook_publish_settings s;
    IF is_sealed THEN
        sealer := 'producer';
        fault := coalesce(
            CASE WHEN new_id IS NULL THEN 'event_id must not be null' END,
            fencepost_event_fault(event_type, content_type, idempotency_key, payload_bytes, max_bytes, false),
            fencepost_sealing_fault(payload_bytes, key_id, payload),
            fencepost_node_fault(at_node),
            CASE WHEN sealed_refs IS NOT NULL THEN fencepost_sealed_refs_fault(sealed_refs) END);
    ELSIF must_be_sealed THEN
        RAISE EXCEPTION USING ERRCODE = 'insufficient_privilege',
            MESSAGE = 'only sealed payloads are accepted here (FENCEPOST_REQUIRE_SEALED)',
            HINT = 'Publish with fencepost.publish() or POST /api/v1/events, which seal first.';
    ELSE
        new_id := fencepost_uuid7(moment);
        payload_bytes := octet_length(payload);
        at_node := concat(coalesce(nullif(current_setting('application_name'), ''), 'sql'),
                          '@', coalesce(host(inet_client_addr()), 'local'));
        clear_refs := CASE WHEN clear_refs IS NOT NULL THEN fencepost_checked_refs(clear_refs) END;
        fault := coalesce(
            fencepost_event_fault(event_type, content_type, idempotency_key, payload_bytes, max_bytes, false),
            CASE WHEN is_valid_json IS NOT TRUE THEN fencepost_json_fault(payload, content_type) END,
            fencepost_node_fault(at_node));
    END IF;
    IF fault IS NOT NULL THEN
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = fault;
    END IF;

    -- A refusal or a conflict is returned to the library, whose caller's transaction survives it.
    tenant := coalesce(tenant, bound);
    refusal := fencepost_address_fault(tenant, subscription, bound);
    IF refusal IS NOT NULL THEN
        IF is_sealed THEN
            RETURN;
        END IF;
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
    ELSIF idempotency_key IS NOT NULL THEN
        earlier := fencepost_take_key(idempotency_key, tenant, new_id, mac);
        IF earlier.first_id <> new_id THEN
            event_id := earlier.first_id;
            first_mac := earlier.first_mac;
            is_duplicate := true;
            is_alike := fencepost_is_alike(event_id, event_type, content_type, payload_bytes, subscription);
            IF is_alike OR is_sealed THEN
                RETURN;
            END IF;
            RAISE EXCEPTION USING ERRCODE = 'unique_violation', CONSTRAINT = 'webhook_idempotency_keys_pkey',
                MESSAGE = 'idempotency_key was used before, with another event type, content type or payload, '
                    'or for another subscription';
        END IF;
    END IF;

    event_id := new_id;
    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, tenant,
            created_at)
    VALUES (new_id, event_type, content_type, payload_bytes, idempotency_key, at_node, sealer, subscription, tenant,
            moment);
    IF is_sealed THEN
        INSERT INTO webhook_payloads (event_id, key_id, sealed) VALUES (new_id, key_id, payload);
        payload := NULL;
    END IF;
    IF clear_refs IS NOT NULL OR sealed_refs IS NOT NULL THEN
        INSERT INTO webhook_references (event_id, clear, sealed) VALUES (new_id, clear_refs, sealed_refs);
    ELSIF tenant IS NULL AND subscription IS NULL THEN
        INSERT INTO webhook_outbox (event_id, payload, created_at) VALUES (new_id, payload, moment);
        RETURN;
    END IF;
    INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at) VALUES (new_id, tenant, payload, moment);
END $$;

CREATE OR REPLACE FUNCTION webhook_publish(
    event_type text, payload bytea, content_type text DEFAULT 'application/json', idempotency_key text DEFAULT NULL,
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
BEGIN
    -- A tenant read from the caller's column brings that column's collation, which would conflict with ours.
    RETURN (fencepost_take_in_event(
        event_type, content_type, idempotency_key, tenant COLLATE "default", subscription, payload, refs)).event_id;
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_json(
    event_type text, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
BEGIN
    -- The text of a jsonb value is JSON. Only its depth or a charset could be refused.
    RETURN (fencepost_take_in_event(
        event_type, content_type, idempotency_key, tenant COLLATE "default", subscription,
        convert_to(payload::text, 'UTF8'), refs,
        is_valid_json => content_type COLLATE "C" = 'application/json' AND NOT payload @? 'strict $.**{64}')).event_id;
END $$;

CREATE OR REPLACE FUNCTION webhook_publish_sealed_for(
    event_id uuid, event_type text, content_type text, idempotency_key text, payload_bytes integer, key_id text,
    sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid)
RETURNS TABLE (place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    taken record;
BEGIN
    taken := fencepost_take_in_event(
        event_type, content_type, idempotency_key, tenant COLLATE "default", subscription, sealed, is_sealed => true,
        new_id => event_id, payload_bytes => payload_bytes, key_id => key_id, mac => mac, at_node => node,
        sealed_refs => refs);
    place := 1;
    first_event_id := taken.event_id;
    first_mac := taken.first_mac;
    refusal := taken.refusal;
    is_duplicate := taken.is_duplicate IS TRUE;
    is_alike := coalesce(taken.is_alike, refusal IS NULL);
    RETURN NEXT;
END $$;

CREATE OR REPLACE FUNCTION fencepost_uuid7(at timestamptz) RETURNS uuid LANGUAGE sql PARALLEL SAFE AS $$
    -- The milliseconds, the version, and what follows the version in a random UUID.
    SELECT (lpad(to_hex((date_part('epoch', at) * 1e6)::bigint / 1000), 12, '0') || '7'
            || right(gen_random_uuid()::text, 21))::uuid
    $$;

-- It names the schema, because setting search_path costs more than the rest.
DO $do$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION webhook_is_worker_asleep() RETURNS boolean LANGUAGE plpgsql AS %L', format($$
BEGIN
    RETURN pg_sequence_last_value(%L) > date_part('epoch', %I.fencepost_now());
END $$, format('%I.webhook_asleep_until', current_schema()), current_schema()));
END $do$;

CREATE OR REPLACE FUNCTION fencepost_checked_refs(refs jsonb) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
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
END $$;
