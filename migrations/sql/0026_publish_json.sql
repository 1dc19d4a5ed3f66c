-- Why a payload that claims to be JSON is refused, or NULL: the rules of fencepost.payloads. The payload is never quoted.
-- E'' strings mean the same whatever the caller's standard_conforming_strings is.
CREATE FUNCTION fencepost_json_fault(payload bytea, content_type text) RETURNS text
    LANGUAGE plpgsql STABLE
    SET search_path FROM CURRENT
    AS $$
DECLARE
    too_deep CONSTANT text := 'payload: JSON may be nested 64 deep at most';
    source text;
    parsed json;
    brackets text;
BEGIN
    IF lower(btrim(split_part(content_type, ';', 1)) COLLATE "C") <> 'application/json' THEN
        RETURN NULL;
    ELSIF btrim(substring(lower(content_type COLLATE "C") FROM '; *charset="?([^;"]*)')) NOT IN ('utf-8', 'utf8') THEN
        RETURN 'content_type: JSON must be UTF-8; other charsets are refused';
    ELSIF substring(payload FOR 3) = decode('efbbbf', 'hex') THEN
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
END
$$;

-- As before, except that event types may hold - : and /, and that JSON which comes in clear is checked.
CREATE OR REPLACE FUNCTION fencepost_take_in(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[],
    payload_bytes integer[], clear bytea[], key_ids text[], sealed bytea[], macs bytea[],
    at_node text, only_for uuid DEFAULT NULL)
RETURNS TABLE (place bigint, event_id uuid, is_duplicate boolean, is_alike boolean, first_mac bytea)
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
    AS $$
#variable_conflict use_column
DECLARE
    keyed integer;
    wanted integer;
    owned integer := 0;
    seen integer;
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
               WHEN i.event_type LIKE 'fencepost.%' AND only_for IS NULL THEN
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

    -- Whoever inserts a key first owns it; the others wait here for that transaction and then see
    -- its event. A key that vanished meanwhile (rolled back, or its event was removed) is tried again.
    SELECT count(i.key), count(DISTINCT i.key) INTO keyed, wanted FROM unnest(idempotency_keys) AS i(key);
    WHILE wanted > 0 LOOP
        INSERT INTO webhook_idempotency_keys (key, event_id, mac)
        SELECT DISTINCT ON (i.key) i.key, i.event_id, i.mac
          FROM unnest(idempotency_keys, event_ids, macs) WITH ORDINALITY AS i(key, event_id, mac, place)
         WHERE i.key IS NOT NULL
         ORDER BY i.key, i.place   -- one order for all batches: two of them never deadlock
            ON CONFLICT ON CONSTRAINT webhook_idempotency_keys_pkey DO NOTHING;
        GET DIAGNOSTICS owned = ROW_COUNT;
        EXIT WHEN owned = keyed;   -- all are new: nothing below need look at them
        PERFORM FROM webhook_idempotency_keys k
          WHERE k.key = ANY (idempotency_keys)
          ORDER BY k.key
            FOR KEY SHARE;         -- until we commit, nobody removes what we are about to answer with
        GET DIAGNOSTICS seen = ROW_COUNT;
        EXIT WHEN seen = wanted;
    END LOOP;

    WITH
    ours AS MATERIALIZED (
        SELECT i.*
          FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, clear, key_ids, sealed)
               WITH ORDINALITY AS i(event_id, event_type, content_type, key, bytes, clear, key_id, sealed, place)
         WHERE owned = keyed OR i.key IS NULL
            OR EXISTS (SELECT FROM webhook_idempotency_keys k WHERE k.key = i.key AND k.event_id = i.event_id)
    ),
    events AS (
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, only_subscription_id, created_at)
        SELECT o.event_id, o.event_type, o.content_type, o.bytes, o.key, at_node,
               CASE WHEN o.key_id IS NOT NULL THEN 'producer' END, only_for, moment
          FROM ours o
    ),
    payloads AS (
        INSERT INTO webhook_payloads (event_id, key_id, sealed)
        SELECT o.event_id, o.key_id, o.sealed FROM ours o WHERE o.key_id IS NOT NULL
    )
    INSERT INTO webhook_outbox (event_id, payload, created_at)
    SELECT o.event_id, o.clear, moment FROM ours o ORDER BY o.place;

    IF owned = keyed THEN
        RETURN QUERY
        SELECT i.place, i.event_id, false, true, NULL::bytea
          FROM unnest(event_ids) WITH ORDINALITY AS i(event_id, place);
    ELSE
        RETURN QUERY
        SELECT i.place, coalesce(k.event_id, i.event_id), coalesce(k.event_id <> i.event_id, false),
               coalesce(e.event_type = i.event_type AND e.content_type = i.content_type
                        AND e.payload_bytes = i.bytes, i.key IS NULL),
               k.mac
          FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes)
               WITH ORDINALITY AS i(event_id, event_type, content_type, key, bytes, place)
          LEFT JOIN webhook_idempotency_keys k ON k.key = i.key
          LEFT JOIN webhook_events e ON e.id = k.event_id
         ORDER BY i.place;
    END IF;
END
$$;

-- A name of its own: an overload of webhook_publish would change what untyped literals mean.
CREATE FUNCTION webhook_publish_json(
    event_type text, payload jsonb, idempotency_key text DEFAULT NULL, content_type text DEFAULT 'application/json')
RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN webhook_publish(event_type, convert_to(payload::text, 'UTF8'), content_type, idempotency_key);
END
$$;
COMMENT ON FUNCTION webhook_publish_json IS 'Publish a JSON value as an event in this transaction.';

REVOKE ALL ON FUNCTION fencepost_json_fault, webhook_publish_json FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_publish_json TO fencepost_producer, fencepost_dashboard;

-- NOT VALID: every stored row passed the narrower check, so the table is not read.
-- Lock: ACCESS EXCLUSIVE on the events, for a catalog change.
ALTER TABLE webhook_events
    DROP CONSTRAINT event_type_form,
    ADD CONSTRAINT event_type_form
        CHECK (length(event_type) <= 128 AND event_type ~ '^[A-Za-z0-9_:-]+([./][A-Za-z0-9_:-]+)*$') NOT VALID;
