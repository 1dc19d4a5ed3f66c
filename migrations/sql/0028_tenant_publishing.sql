-- Publishing for a tenant, with references, or to one subscription.

-- A table of their own: version 0.2 expects one row for a key in webhook_idempotency_keys.
CREATE TABLE webhook_tenant_idempotency_keys (
    key      text COLLATE "C" NOT NULL,
    tenant   text COLLATE "C" NOT NULL,
    event_id uuid NOT NULL,
    mac      bytea,
    PRIMARY KEY (key, tenant)
);
GRANT SELECT ON webhook_tenant_idempotency_keys TO fencepost_worker, fencepost_dashboard;
GRANT UPDATE (mac) ON webhook_tenant_idempotency_keys TO fencepost_worker;

-- Fan-out takes the waiting tenants in turn. Partial, so that stale statistics cannot make them serve a lookup by id.
CREATE INDEX webhook_tenant_outbox_turns ON webhook_tenant_outbox (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX webhook_tenant_outbox_others ON webhook_tenant_outbox (tenant, id) WHERE tenant IS NULL;

-- The planner expects a wildcard in every third subscription. With many, each fan-out would start parallel workers.
ALTER FUNCTION fencepost_has_wildcard PARALLEL RESTRICTED;

-- Both outboxes ring on one channel.
CREATE OR REPLACE FUNCTION webhook_ring() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF (SELECT s.last_value FROM webhook_asleep_until s) > extract(epoch FROM fencepost_now()) THEN
        PERFORM pg_notify('webhook_outbox_' || 'webhook_outbox'::regclass::oid, '');
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER webhook_tenant_outbox_doorbell AFTER INSERT ON webhook_tenant_outbox
    FOR EACH STATEMENT EXECUTE FUNCTION webhook_ring();

-- The rule of fencepost.events for tenants and the values of references. It reads UTF-8 bytes, so that it is the same in
-- every encoding. The pattern finds control characters, line separators and direction controls.
CREATE FUNCTION fencepost_is_short_text(value text) RETURNS boolean
    LANGUAGE sql STABLE PARALLEL SAFE
    AS $$ SELECT btrim(value) <> '' AND length(convert_to(value, 'UTF8'), 'UTF8') <= 128
             AND encode(convert_to(value, 'UTF8'), 'hex') !~ '^(?:..)*(?:[01]|7f|c2[89]|e280a[89a-e]|e281a[6-9])' $$;

-- The first event that may not go where it is addressed, if any. The message begins with the argument's name.
-- A transaction that has set fencepost.tenant is bound to that tenant.
CREATE FUNCTION webhook_publish_refusal(tenants text[], subscriptions uuid[])
RETURNS TABLE (place bigint, refusal text)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path FROM CURRENT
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

-- What fencepost_take_in did, with a tenant, a subscription and references for each event. If webhook_publish_refusal
-- objects, nothing is written and its row is the only result, so that the caller's transaction can survive.
CREATE FUNCTION fencepost_take_in_for(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[],
    payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text,
    tenants text[], subscriptions uuid[], clear_refs jsonb[], sealed_refs bytea[], is_test boolean DEFAULT false)
RETURNS TABLE (place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
    AS $$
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
    SELECT s.max_payload_bytes INTO STRICT most_bytes FROM webhook_publish_settings s;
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
                  FROM webhook_events e WHERE e.id = i.first_id) IS TRUE,
               i.mac, NULL::text
          FROM unnest(event_ids, first_ids, first_macs, event_types, content_types, payload_bytes, subscriptions)
               WITH ORDINALITY AS i(event_id, first_id, mac, event_type, content_type, bytes, subscription, place);
    END IF;
END
$$;

-- For the functions that take no tenant. A test event gets that of its subscription.
CREATE OR REPLACE FUNCTION fencepost_take_in(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[],
    payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[],
    at_node text, only_for uuid DEFAULT NULL)
RETURNS TABLE (place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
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

CREATE FUNCTION webhook_publish_sealed_for(
    event_id uuid, event_type text, content_type text, idempotency_key text,
    payload_bytes integer, key_id text, sealed bytea, mac bytea, node text, tenant text, refs bytea, subscription uuid)
RETURNS TABLE (place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM fencepost_take_in_for(
        ARRAY[event_id], ARRAY[event_type], ARRAY[content_type], ARRAY[idempotency_key], ARRAY[payload_bytes], '{}',
        ARRAY[key_id], ARRAY[sealed], ARRAY[mac], node, ARRAY[tenant COLLATE "default"], ARRAY[subscription], '{}', ARRAY[refs]);
END
$$;

CREATE FUNCTION webhook_publish_sealed_many_for(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[],
    payload_bytes integer[], key_ids text[], sealed bytea[], macs bytea[], node text,
    tenants text[], refs bytea[], subscriptions uuid[])
RETURNS TABLE (place bigint, first_event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM fencepost_take_in_for(
        event_ids, event_types, content_types, idempotency_keys, payload_bytes, '{}', key_ids, sealed, macs, node,
        tenants COLLATE "default", subscriptions, '{}', refs) t
     ORDER BY t.place;
END
$$;

-- These two are replaced, because overloads with defaults would make calls ambiguous.
ALTER FUNCTION webhook_publish(text, bytea, text, text) RENAME TO webhook_publish_before;
ALTER FUNCTION webhook_publish_json(text, jsonb, text, text) RENAME TO webhook_publish_json_before;

CREATE FUNCTION webhook_publish(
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
        IF (SELECT count(*) > 10 OR bool_or(r.key !~ '^[A-Za-z0-9_.-]{1,64}$' OR jsonb_typeof(r.value) <> 'string'
                                            OR NOT fencepost_is_short_text(r.value #>> '{}'))
              FROM jsonb_each(refs) r) THEN
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value',
                MESSAGE = 'refs must be at most 10 names of 1 to 64 letters, digits, _, - and dots, '
                    'each with a string of 1 to 128 characters, without control characters';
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
COMMENT ON FUNCTION webhook_publish(text, bytea, text, text, text, jsonb, uuid) IS
    'Publish an event in this transaction: commit and it exists, roll back and it never did.';

CREATE FUNCTION webhook_publish_json(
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
COMMENT ON FUNCTION webhook_publish_json(text, jsonb, text, text, text, jsonb, uuid) IS
    'Publish a JSON value as an event in this transaction.';

-- Each new function gets exactly the rights of its predecessor, including what administrators granted or revoked.
DO $$
DECLARE
    heir regprocedure;
    predecessor regproc;
    statement text;
BEGIN
    FOR heir, predecessor IN VALUES
        ('webhook_publish(text, bytea, text, text, text, jsonb, uuid)'::regprocedure::oid, 'webhook_publish_before'::regproc),
        ('webhook_publish_json(text, jsonb, text, text, text, jsonb, uuid)'::regprocedure::oid, 'webhook_publish_json_before'),
        ('webhook_publish_sealed_for'::regproc::oid, 'webhook_publish_sealed'),
        ('webhook_publish_sealed_many_for'::regproc::oid, 'webhook_publish_sealed_many'),
        ('webhook_publish_refusal'::regproc::oid, 'webhook_publish_sealed_many'),
        ('fencepost_take_in_for'::regproc::oid, 'fencepost_take_in')
    LOOP
        FOR statement IN
            SELECT format(CASE WHEN p.oid = heir THEN 'REVOKE ALL ON FUNCTION %s FROM %s'
                               WHEN a.is_grantable THEN 'GRANT EXECUTE ON FUNCTION %s TO %s WITH GRANT OPTION'
                               ELSE 'GRANT EXECUTE ON FUNCTION %s TO %s' END,
                          heir, CASE WHEN a.grantee = 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END)
              FROM pg_proc p, aclexplode(coalesce(p.proacl, acldefault('f', p.proowner))) a
             WHERE p.oid = predecessor OR p.oid = heir AND a.grantee <> p.proowner
             ORDER BY p.oid = predecessor
        LOOP
            EXECUTE statement;
        END LOOP;
    END LOOP;
END $$;

DROP FUNCTION webhook_publish_before, webhook_publish_json_before;
