CREATE VIEW webhook_published AS
SELECT o.id AS position, e.id, e.event_type, e.tenant, e.idempotency_key, e.content_type,
       CASE WHEN e.content_type ~* '^(application/json|[^;]*[+]json) *(;|$)' THEN convert_from(o.payload, 'UTF8')::jsonb END AS payload,
       o.payload AS body, r.clear AS refs, e.only_subscription_id AS subscription, e.created_at
  FROM webhook_outboxes o
  JOIN webhook_events e ON e.id = o.event_id
  LEFT JOIN webhook_references r ON r.event_id = e.id
 ORDER BY o.id;

CREATE OR REPLACE FUNCTION fencepost_take_in_for(event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], clear_refs jsonb[], sealed_refs bytea[], is_test boolean DEFAULT false) RETURNS TABLE(place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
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
