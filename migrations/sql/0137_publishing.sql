CREATE OR REPLACE FUNCTION fencepost_take_in_event(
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
    digest bytea;
BEGIN
    -- Naming the fan-out here saves it an update.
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
        IF NOT is_sealed THEN
            -- The id of the key's event salts it, so that it does not show which events have the same payload.
            digest := substring(sha256(uuid_send(coalesce(earlier.first_id, new_id)) || payload) FOR 16);
        END IF;
        IF earlier.first_id <> new_id THEN
            event_id := earlier.first_id;
            first_mac := earlier.first_mac;
            is_duplicate := true;
            is_alike := fencepost_is_alike(event_id, event_type, content_type, payload_bytes, subscription)
                AND (SELECT e.payload_digest = digest FROM webhook_events e WHERE e.id = event_id) IS NOT FALSE;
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
            created_at, payload_digest)
    VALUES (new_id, event_type, content_type, payload_bytes, idempotency_key, at_node, sealer, subscription, tenant,
            moment, digest);
    IF is_sealed THEN
        INSERT INTO webhook_payloads (event_id, key_id, sealed) VALUES (new_id, key_id, payload);
        payload := NULL;
    END IF;
    IF clear_refs IS NOT NULL OR sealed_refs IS NOT NULL THEN
        INSERT INTO webhook_references (event_id, clear, sealed) VALUES (new_id, clear_refs, sealed_refs);
    END IF;
    INSERT INTO webhook_tenant_outbox (event_id, tenant, payload, created_at) VALUES (new_id, tenant, payload, moment);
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
ALTER TABLE webhook_events ADD COLUMN payload_digest bytea;

CREATE OR REPLACE FUNCTION webhook_publish_json(
    event_type text, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    json_text text;
BEGIN
    -- A string that holds a JSON object, array or quoted string is sent as that JSON, as publish() sends it.
    IF jsonb_typeof(payload) = 'string' AND payload #>> '{}' ~ E'^[\\uFEFF \\t\\r\\n]*[[{"]' THEN
        json_text := payload #>> '{}';
        -- This block writes nothing, so its subtransaction gets no id. (IS JSON needs PostgreSQL 16.)
        BEGIN
            -- A byte order mark, NaN and too deep a nesting count as JSON here, so that they are refused below.
            PERFORM regexp_replace(regexp_replace(json_text, E'^\\uFEFF', ''), 'NaN|Infinity', '0', 'g')::json;
        EXCEPTION
            WHEN statement_too_complex THEN
                NULL;
            WHEN data_exception THEN
                json_text := NULL;
        END;
    END IF;
    -- The text of a jsonb value is JSON. Only its depth or a charset could be refused.
    RETURN (fencepost_take_in_event(
        event_type, content_type, idempotency_key, tenant COLLATE "default", subscription,
        convert_to(coalesce(json_text, payload::text), 'UTF8'), refs,
        is_valid_json => json_text IS NULL AND content_type COLLATE "C" = 'application/json'
            AND NOT payload @? 'strict $.**{64}')).event_id;
END $$;
