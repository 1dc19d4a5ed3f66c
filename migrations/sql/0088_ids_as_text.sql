-- These overloads convert a tenant or an idempotency key to text, and call the function itself with the caller's rights.
-- Their event_type is bpchar because PostgreSQL prefers text, so a call that fits the function itself is never ambiguous.
-- Those that convert a key require it, which keeps them apart from those that convert only a tenant.
CREATE FUNCTION webhook_publish(
    event_type bpchar, payload bytea, content_type text DEFAULT 'application/json', idempotency_key text DEFAULT NULL,
    tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE sql SET search_path FROM CURRENT
    AS $$ SELECT webhook_publish(event_type::text, payload, content_type, idempotency_key, tenant::text, refs, subscription) $$;

CREATE FUNCTION webhook_publish(
    event_type bpchar, payload bytea, idempotency_key anyelement, content_type text DEFAULT 'application/json',
    tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE sql SET search_path FROM CURRENT
    AS $$ SELECT webhook_publish(event_type::text, payload, content_type, idempotency_key::text, tenant::text, refs, subscription) $$;

CREATE FUNCTION webhook_publish_json(
    event_type bpchar, payload jsonb, idempotency_key anyelement, content_type text DEFAULT 'application/json',
    tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE sql SET search_path FROM CURRENT
    AS $$ SELECT webhook_publish_json(event_type::text, payload, idempotency_key::text, content_type, tenant::text, refs, subscription) $$;

REVOKE ALL ON FUNCTION
    webhook_publish(bpchar, bytea, text, text, anycompatible, jsonb, uuid),
    webhook_publish(bpchar, bytea, anyelement, text, anycompatible, jsonb, uuid),
    webhook_publish_json(bpchar, jsonb, anyelement, text, anycompatible, jsonb, uuid)
    FROM PUBLIC;
GRANT EXECUTE ON FUNCTION
    webhook_publish(bpchar, bytea, text, text, anycompatible, jsonb, uuid),
    webhook_publish(bpchar, bytea, anyelement, text, anycompatible, jsonb, uuid),
    webhook_publish_json(bpchar, jsonb, anyelement, text, anycompatible, jsonb, uuid)
    TO fencepost_producer, fencepost_dashboard;

CREATE OR REPLACE FUNCTION webhook_publish(
    event_type text, payload bytea, content_type text DEFAULT 'application/json', idempotency_key text DEFAULT NULL,
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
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
$$;

-- The function itself is unchanged. It is restated so that the newest definition of this name is the one that callers rely on.
CREATE OR REPLACE FUNCTION webhook_publish_json(
    event_type text, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN webhook_publish(event_type, convert_to(payload::text, 'UTF8'), content_type, idempotency_key, tenant, refs, subscription);
END
$$;
