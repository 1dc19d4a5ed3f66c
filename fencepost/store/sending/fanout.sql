-- Turns outbox rows into deliveries.
-- A producer's NOTIFY only reduces latency; worker/sending/fanout.py explains the protocol.
-- Arrays are wrapped in subqueries to hide their length from the planner,
-- which then keeps one plan instead of planning every batch.

-- name: ask_producers_to_notify
-- Set the time until which producers must NOTIFY, and only then take a transaction id,
-- so that any producer that missed the request has a lower id.
-- The CTE enforces that order.
WITH marked AS MATERIALIZED (
    SELECT setval('webhook_asleep_until', extract(epoch FROM fencepost_now())::bigint + %(seconds)s)
)
SELECT pg_current_xact_id()::text::bigint AS fell_asleep FROM marked;

-- name: ask_producers_to_keep_notifying
SELECT setval('webhook_asleep_until', extract(epoch FROM fencepost_now())::bigint + %(seconds)s);

-- name: ask_producers_not_to_notify
SELECT setval('webhook_asleep_until', 0);

-- name: poll_outbox
-- An idle worker's poll. The outbox and the running transactions are read from the same snapshot.
-- The order keeps the plan on the primary key.
SELECT (SELECT true FROM webhook_tenant_outbox o WHERE {can_fan_out_event} ORDER BY o.id LIMIT 1) IS TRUE AS is_waiting,
       (SELECT s.last_value > date_part('epoch', fencepost_now()) FROM webhook_asleep_until s) AS is_marked,
       pg_sequence_last_value('webhook_silent_commits') AS last_silent,
       pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS oldest_running;

-- name: read_notify_channel_name
SELECT 'webhook_outbox_' || 'webhook_tenant_outbox'::regclass::oid AS name;

-- name: send_test_pg_notify
-- A test NOTIFY on the channel with which producers wake workers.
SELECT pg_notify('webhook_outbox_' || 'webhook_tenant_outbox'::regclass::oid, 'test');

-- name: count_matches_per_row
SELECT r.place, count(*) FROM webhook_recipients(%(ids)s) r GROUP BY r.place;

-- name: list_filters_by_event
SELECT r.place, r.subscription_id, r.tenant, r.filter FROM webhook_recipients(%(ids)s) r WHERE r.filter IS NOT NULL;

-- name: try_lock_fan_out
SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_fan_out', 0)) AS is_ours, {short_lock_timeout};

-- name: can_fan_out_event
-- Whether an event is not set aside after an error.
o.event_id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out' AND r.retry_at > fencepost_now())

-- name: ready_outbox_rows
-- The outbox rows that are ready for fan-out. Statements that embed this add their own ORDER BY, LIMIT and lock.
SELECT o.id, o.event_id, o.payload FROM webhook_tenant_outbox o WHERE {can_fan_out_event}

-- name: event_details_query
-- Adds to each chosen row what the fan-out needs to know of its event.
-- A large payload is returned empty, and read later if the batch needs it.
SELECT o.id, o.event_id, e.event_type, e.content_type, e.payload_bytes, e.tenant,
       e.created_at, e.traceparent, e.tracestate,
       CASE WHEN o.payload IS NOT NULL AND e.payload_bytes > %(max_bytes)s::bigint THEN '' ELSE o.payload END,
       p.key_id, CASE WHEN p.key_id IS NOT NULL AND e.payload_bytes > %(max_bytes)s::bigint THEN '' ELSE p.sealed END,
       (SELECT s.compress FROM webhook_publish_settings s) IS TRUE AS may_compress,
       r.clear::text, r.sealed, e.is_keyed, e.is_for_one,
       o.event_id IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out') AS was_refused,
       e.event_type IN (SELECT t.name FROM webhook_event_types t WHERE t.validation <> 'off') AS is_checked,
       {refuses_mismatches(e.event_type)} AS must_match_schema,
       -- Sorted ranges, so that the filters' index wins even on a table that was never analysed.
       ((SELECT true FROM webhook_subscriptions s
          WHERE coalesce(s.tenant, '') BETWEEN '*' AND '*' AND s.filter IS NOT NULL AND s.removed_at IS NULL
          ORDER BY coalesce(s.tenant, '') LIMIT 1)
        OR (SELECT true FROM webhook_subscriptions s
             WHERE coalesce(s.tenant, '') BETWEEN coalesce(e.tenant, '') AND coalesce(e.tenant, '')
               AND s.filter IS NOT NULL AND s.removed_at IS NULL
             ORDER BY coalesce(s.tenant, '') LIMIT 1)) IS TRUE AS may_be_filtered
  FROM chosen o
 CROSS JOIN LATERAL (
       SELECT e.event_type, e.content_type, e.payload_bytes, e.tenant, e.created_at, e.traceparent, e.tracestate,
              e.idempotency_key IS NOT NULL AS is_keyed, e.only_subscription_id IS NOT NULL AS is_for_one
         FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e
  LEFT JOIN LATERAL (
       SELECT p.key_id, p.sealed FROM webhook_payloads p WHERE p.event_id = o.event_id AND o.payload IS NULL OFFSET 0) p
    ON true
  LEFT JOIN LATERAL (SELECT r.clear, r.sealed FROM webhook_references r WHERE r.event_id = o.event_id OFFSET 0) r
    ON true

-- name: read_outbox
WITH chosen AS ({ready_outbox_rows} ORDER BY o.id LIMIT %(batch)s {lock})
{event_details_query}
 ORDER BY o.id

-- name: load_large_payloads
SELECT i.id, (SELECT o.payload FROM webhook_tenant_outbox o WHERE o.event_id = i.id),
       (SELECT p.sealed FROM webhook_payloads p WHERE p.event_id = i.id)
  FROM (SELECT unnest(%(ids)s::uuid[]) LIMIT (SELECT NULL::int)) AS i(id);

-- name: has_ordered_global_subscription
SELECT coalesce(bool_or(s.ordered AND s.removed_at IS NULL), false) FROM webhook_subscriptions s WHERE s.tenant = '*'

-- name: add_rows_of_next_tenants
-- Reads the next tenants' outbox rows for a batch from a backlog, in one round trip.
-- Returns at least one row.
-- The first column is the tenant after which the next batch continues.
WITH RECURSIVE
-- One index lookup for each tenant, however many events it has.
found AS (
    SELECT %(after)s::text COLLATE "C" AS tenant, 0 AS n WHERE NOT ({has_ordered_global_subscription})
    UNION ALL
    SELECT o.tenant, f.n + 1
      FROM found f
     CROSS JOIN LATERAL (SELECT o.tenant FROM webhook_tenant_outbox o
                          WHERE o.tenant > f.tenant ORDER BY o.tenant LIMIT 1) o
     WHERE f.n < %(max_tenants)s
),
share AS MATERIALIZED (
    SELECT CASE count(*) WHEN 0 THEN 0
                ELSE greatest(1, cardinality(%(known)s::bigint[]) / greatest(count(*), %(known_tenants)s)) END AS size,
           CASE count(*) WHEN %(max_tenants)s THEN max(f.tenant) ELSE '' END AS next_after
      FROM found f WHERE f.n > 0
),
-- The oldest events of each tenant, and the oldest events without a tenant. BETWEEN instead of = keeps the planner from
-- using the primary key.
turns AS MATERIALIZED (
    SELECT * FROM (
        SELECT o.*
          FROM found t
         CROSS JOIN LATERAL (
               {ready_outbox_rows} AND o.tenant BETWEEN t.tenant AND t.tenant
                ORDER BY o.tenant, o.id LIMIT (SELECT size FROM share) {lock}) o
         WHERE t.n > 0
        UNION ALL
        SELECT * FROM ({ready_outbox_rows} AND o.tenant IS NULL ORDER BY o.tenant, o.id LIMIT (SELECT size FROM share) {lock}) o
        OFFSET 0) o
     WHERE o.id NOT IN (SELECT unnest(%(known)s::bigint[]))
),
-- Pass the ids through an array, which the planner expects to be small enough to hash.
batch AS MATERIALIZED (SELECT unnest(%(known)s::bigint[] || ARRAY(SELECT id FROM turns)) AS id),
chosen AS (
    SELECT * FROM turns
    UNION ALL
    ({ready_outbox_rows} AND o.id NOT IN (SELECT id FROM batch) ORDER BY o.id LIMIT %(ahead)s)
)
SELECT s.next_after, d.id IN (SELECT id FROM batch) AS is_turn, d.*
  FROM share s
  LEFT JOIN ({event_details_query} OFFSET 0) d ON true

-- name: fan_out
-- The fan-out may lease its new deliveries to this worker, and then it commits asynchronously.
-- Recording their attempts makes it durable before any request is sent.
-- A crash in between undoes the deliveries and their leases.
-- They are created again under new ids, so no fencing token is issued twice.
SELECT pg_sequence_last_value('webhook_silent_commits'), f.*,
       CASE WHEN f.id IS NOT NULL THEN set_config('synchronous_commit', 'off', true) END
  FROM webhook_fan_out(
           %(worker_id)s, %(event_ids)s, %(positions)s, %(key_ids)s, %(payloads)s, %(macs)s,
           %(hash_key)s, %(changed_refs)s, %(sealed_refs)s, %(missed_refs)s, %(hashed_ids)s, %(hashes)s,
           %(checked)s, %(filtered_events)s, %(filtered_subscriptions)s, %(conditions)s, %(max_deliveries)s,
           %(lease)s, CASE WHEN {is_environment_accepted} THEN %(slots)s::bigint ELSE 0 END,
           %(room)s, %(subscriptions)s, %(rooms)s,
           %(tenant_room)s, %(tenants)s, %(tenant_rooms)s) f;

-- name: correct_future_times
SELECT webhook_correct_future_times()
