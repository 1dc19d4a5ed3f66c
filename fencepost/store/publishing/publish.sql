-- Publishing and its settings.
-- Producers have their own search_path, so their statements name the schema.
-- Those statements return no uuid, json or bigint columns,
-- because applications often register their own decoders for these types.

-- name: require_publish_settings
SELECT FROM webhook_publish_settings;

-- name: read_payload_keys
SELECT id, number, kms_key, wrapped FROM {schema}.webhook_payload_keys();

-- name: read_installation
-- Its schema, its roles, and whether the login may call these functions. A database at an older revision lacks them, and
-- some logins are only allowed to publish.
SELECT chosen.name, {role_prefix(chosen.name)},
       bool_or(p.proname = 'webhook_worker_keys'),
       bool_or(p.proname = 'webhook_refusing_schema'),
       bool_or(p.proname = 'webhook_is_compressing')
  FROM (SELECT coalesce(%(schema)s::text, {default_schema}) AS name) chosen
  LEFT JOIN pg_namespace n ON n.nspname = chosen.name
  LEFT JOIN pg_proc p
         ON p.pronamespace = n.oid AND has_function_privilege(p.oid, 'EXECUTE')
        AND p.proname IN ('webhook_worker_keys', 'webhook_refusing_schema', 'webhook_is_compressing')
 GROUP BY chosen.name;

-- name: read_keys_and_catalogue
SELECT ({keys})::text, ({version})::text, {compress};

-- name: is_compressing
{schema}.webhook_is_compressing()

-- name: worker_keys_query
SELECT json_agg(json_build_array(key_checks)) FROM {schema}.webhook_worker_keys()

-- name: catalogue_version
({schema}.webhook_refusing_schema(NULL)).version

-- name: read_payload_schema
SELECT version, schema FROM {schema}.webhook_refusing_schema(%(type)s::text);

-- name: is_idempotency_key_used
SELECT {schema}.webhook_is_key_used(%(key)s::text, %(tenant)s::text);

-- name: node_with_trace
-- The publishing functions' argument "node" for an event with a trace, which it stores in transaction-local settings:
-- inside an argument, set_config runs before the publishing function does.
CASE WHEN set_config('fencepost.traceparent', %(traceparent)s, true) IS NOT NULL
      AND set_config('fencepost.tracestate', coalesce(%(tracestate)s, ''), true) IS NOT NULL
     THEN %(node)s END

-- name: publish_event
-- This is parsed and planned for each event, so it has no cast that it can do without.
SELECT first_event_id::text, is_duplicate, is_alike, first_mac, 1, refusal
  FROM {schema}.webhook_publish_sealed_for(
           %(event_id)s::uuid, %(event_type)s, %(content_type)s, %(idempotency_key)s, %(payload_bytes)s::integer, %(key_id)s,
           %(sealed)s::bytea, %(mac)s::bytea, %(node)s, %(tenant)s, %(refs)s::bytea, %(subscription)s::uuid);

-- name: lines(text)
-- The array that _join_lines has made into a text. An empty line is NULL.
(string_to_array({text}, chr(10), ''))[2:]

-- name: publish_event_batch
-- What an event lacks is sent as an empty value: with array_nulls off, NULL would be parsed as a string.
SELECT p.first_event_id::text, p.is_duplicate, p.is_alike, p.first_mac, p.place::integer, p.refusal
  FROM {schema}.webhook_publish_sealed_many_for(
           {lines(%(event_ids)s)}::uuid[], {lines(%(event_types)s)}, {lines(%(content_types)s)},
           {lines(%(idempotency_keys)s)}, {lines(%(payload_bytes)s)}::integer[],
           {lines(%(key_ids)s)}, %(sealed)b::bytea[], array_replace(%(macs)b::bytea[], '', NULL),
           %(node)s, {lines(%(tenants)s)},
           array_replace(%(refs)b::bytea[], '', NULL), {lines(%(subscriptions)s)}::uuid[]) p;

-- name: publish_api_calls
SELECT stamp, array_to_string(places, ' ')
  FROM webhook_publish_calls(
           %(revision)s, %(stamp)s, %(node)s, %(token_ids)s, %(event_ids)s, %(event_types)s, %(content_types)s,
           %(idempotency_keys)s, %(sizes)s, %(key_ids)s, %(payloads)s, %(macs)s, %(tenants)s, %(refs)s, %(traceparents)s);

-- name: find_refused_event
SELECT r.place::integer, r.refusal
  FROM {schema}.webhook_publish_refusal(
           {lines(%(tenants)s)}, {lines(%(subscriptions)s)}::uuid[]) r;

-- name: publish_test_to_subscription
SELECT {schema}.webhook_publish_test(
           %(event_id)s::uuid, %(event_type)s::text, %(content_type)s::text, %(payload_bytes)s::integer,
           %(key_id)s::text, %(sealed)s::bytea, %(node)s::text, %(subscription_id)s::uuid);

-- name: publish_internal_events
-- Only a worker runs this, and its search_path has the schema.
SELECT webhook_publish_own(
           {lines(%(event_ids)s)}::uuid[], {lines(%(event_types)s)}, {lines(%(payload_bytes)s)}::integer[], {lines(%(key_ids)s)},
           %(sealed)b::bytea[], {lines(%(subscriptions)s)}::uuid[], %(node)s::text);

-- name: read_published_events
-- Lists the published events, for an application's tests.
-- Outbox ids give the publishing order.
-- Events that a worker has already fanned out have no outbox row, and come first.
SELECT e.event_type, e.content_type, e.id::text, o.payload, p.sealed, r.clear::text,
       r.sealed, e.tenant, e.only_subscription_id::text
  FROM {schema}.webhook_events e
  LEFT JOIN {schema}.webhook_tenant_outbox o ON o.event_id = e.id
  LEFT JOIN {schema}.webhook_payloads p ON p.event_id = e.id
  LEFT JOIN {schema}.webhook_references r ON r.event_id = e.id
 WHERE %(tenant)s::text IS NULL OR e.tenant = %(tenant)s
 ORDER BY o.id NULLS FIRST, e.id;

-- name: is_event_type_closed_to_tenant
SELECT true WHERE %(type)s = ANY (webhook_closed_types(%(tenant)s, %(type)s))
