-- An untyped payload fits json as well as jsonb, so this overload made a call with a typed event_type ambiguous.
DROP FUNCTION webhook_publish_json(anycompatible, json, anyelement, text, text, jsonb, uuid);

-- Unchanged. Repairs read these files, and take a name that a revision only drops for one that is no longer ours.
CREATE OR REPLACE FUNCTION webhook_publish_json(
    event_type text, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN webhook_publish(event_type, convert_to(payload::text, 'UTF8'), content_type, idempotency_key, tenant, refs, subscription);
END
$$;

CREATE OR REPLACE FUNCTION fencepost_checked_refs(refs jsonb) RETURNS jsonb LANGUAGE plpgsql STABLE AS $$
DECLARE
    -- What Python's str.strip() removes, as UTF-8 in hex, which depends on no locale or encoding.
    blank CONSTANT text := '^(?:0[9a-d]|1[c-f]|20|c285|c2a0|e19a80|e2808[0-9a]|e280a[89f]|e2819f|e38080)*$';
    names jsonb;
    name text;
    value text;
    kept jsonb := '{}';
    total integer := 0;
BEGIN
    IF jsonb_typeof(refs) <> 'object' THEN
        IF refs = 'null' THEN
            RETURN NULL;
        END IF;
        RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
            MESSAGE = 'refs must be a JSON object of names and values';
    END IF;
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
