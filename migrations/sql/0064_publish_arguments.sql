-- Types such as application/cloudevents+json are JSON too.
DO $$
DECLARE
    source CONSTANT text := pg_get_functiondef('fencepost_json_fault'::regproc);
    patched CONSTANT text := replace(source, '<> ''application/json'' THEN', '!~ ''^application/json$|[+]json$'' THEN');
BEGIN
    ASSERT patched <> source;
    EXECUTE patched;
END $$;

-- These overloads convert their arguments and call the function itself, with the caller's rights. Their event_type is
-- bpchar because PostgreSQL prefers text: a call that fits the function itself is never ambiguous, even with untyped
-- literals or parameters.
CREATE FUNCTION webhook_publish_json(
    event_type bpchar, payload json, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE sql SET search_path FROM CURRENT
    AS $$ SELECT webhook_publish_json(event_type::text, payload::jsonb, idempotency_key, content_type, tenant, refs, subscription) $$;

CREATE FUNCTION webhook_publish_json(
    event_type bpchar, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json',
    tenant anycompatible DEFAULT NULL::text, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE sql SET search_path FROM CURRENT
    AS $$ SELECT webhook_publish_json(event_type::text, payload, idempotency_key, content_type, tenant::text, refs, subscription) $$;

-- Both at once. Only a required tenant keeps this apart from the two above, and in third place it cannot be told from
-- an idempotency key. So this one gives advice.
CREATE FUNCTION webhook_publish_json(
    event_type anycompatible, payload json, tenant anyelement, idempotency_key text DEFAULT NULL,
    content_type text DEFAULT NULL, refs jsonb DEFAULT NULL, subscription uuid DEFAULT NULL)
RETURNS uuid
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
        MESSAGE = 'with a json payload, the tenant and the idempotency key must be text: write tenant => id::text';
END $$;

DO $$
DECLARE
    overload regprocedure;
BEGIN
    FOR overload IN
        SELECT p.oid FROM pg_proc p
         WHERE p.proname = 'webhook_publish_json' AND p.pronamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
           AND NOT p.prosecdef
    LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION %1$s FROM PUBLIC;'
                       ' GRANT EXECUTE ON FUNCTION %1$s TO fencepost_producer, fencepost_dashboard', overload);
    END LOOP;
END $$;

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
