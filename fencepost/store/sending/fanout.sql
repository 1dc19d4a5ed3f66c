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
SELECT coalesce((SELECT (SELECT n.id FROM webhook_tenant_outbox n ORDER BY n.id DESC LIMIT 1) - o.id + 1
                   FROM webhook_tenant_outbox o WHERE {can_fan_out_event} ORDER BY o.id LIMIT 1), 0) AS span,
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

-- name: join_sharing
-- Returns nothing for a worker that has no row. A share that ends too late was taken while the clock was fast.
UPDATE webhook_workers w SET shares_until = fencepost_now() + %(duration)s
 WHERE w.worker_id = %(worker_id)s AND set_config('synchronous_commit', 'off', true) = 'off'
RETURNING (SELECT count(*) FROM {sharing_workers} AND o.worker_id < w.worker_id) AS place,
          (SELECT count(*) FROM {sharing_workers} AND o.worker_id <> w.worker_id) + 1 AS workers;

-- name: sharing_workers
webhook_workers o WHERE o.shares_until > fencepost_now() AND o.shares_until < w.shares_until + interval '0.25 seconds'

-- name: leave_sharing
UPDATE webhook_workers SET shares_until = NULL WHERE worker_id = %(worker_id)s;

-- name: bucket_of(tenant)
(hashtext(coalesce({tenant}, '')) & {last_bucket})

-- name: is_in_share
-- Whether the bucket b.number is this worker's.
-- An ordered subscription for all tenants needs one order across them, so the first worker then has every bucket.
-- That is asked in the snapshot that reads the rows, so no later event is ever read without the earlier ones.
(%(workers)s = 1 OR %(place)s = CASE WHEN ({has_ordered_global_subscription}) THEN 0 ELSE mod(b.number, %(workers)s) END)

-- name: can_fan_out_event
-- Whether an event is not set aside after an error.
o.event_id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out' AND r.retry_at > fencepost_now())

-- name: ready_outbox_rows
-- The outbox rows that are ready for fan-out. Statements that embed this add their own ORDER BY and LIMIT.
SELECT o.id, o.event_id, o.payload, {bucket_of(o.tenant)} AS number FROM webhook_tenant_outbox o WHERE {can_fan_out_event}

-- name: event_details_query
-- Adds to each chosen row what the fan-out needs to know of its event.
-- A large payload is returned empty, and read later if the batch needs it.
SELECT o.id, o.event_id, e.event_type, e.content_type, e.payload_bytes, e.tenant, {bucket_of(e.tenant)},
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
-- The window keeps a worker from searching through the whole backlog of another.
WITH chosen AS (
    SELECT * FROM ({ready_outbox_rows} ORDER BY o.id LIMIT %(window)s) b WHERE {is_in_share} ORDER BY b.id LIMIT %(batch)s
)
{event_details_query}
 ORDER BY o.id

-- name: find_unlocked_rows
-- With the buckets locked, no row is skipped because another worker is writing it.
-- It returns only ids, because its locks last until the whole result has been sent.
WITH
unlocked AS MATERIALIZED (
    SELECT o.id FROM unnest((SELECT %(known)s::bigint[])) AS i(id)
     CROSS JOIN LATERAL ({ready_outbox_rows} AND o.id = i.id FOR UPDATE OF o SKIP LOCKED) o
),
later AS MATERIALIZED (
    SELECT o.id FROM webhook_tenant_outbox o CROSS JOIN LATERAL (SELECT {bucket_of(o.tenant)}) AS b(number)
     WHERE {can_fan_out_event} AND {is_in_share} AND o.id NOT IN (SELECT unnest(%(known)s::bigint[]))
     ORDER BY o.id
     LIMIT cardinality(%(known)s::bigint[]) - (SELECT count(*) FROM unlocked)
       FOR UPDATE OF o SKIP LOCKED
)
SELECT CASE WHEN webhook_lock_buckets(ARRAY(SELECT b.number FROM generate_series(0, {last_bucket}) AS b(number) WHERE {is_in_share}))
            THEN ARRAY(SELECT id FROM unlocked UNION ALL SELECT id FROM later) END

-- name: read_outbox_rows
WITH chosen AS (
    SELECT o.* FROM unnest((SELECT %(ids)s::bigint[])) AS i(id) CROSS JOIN LATERAL ({ready_outbox_rows} AND o.id = i.id OFFSET 0) o
)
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
-- One index lookup for each tenant, however many events it has. n counts those of this worker's share.
found AS (
    SELECT %(after)s::text COLLATE "C" AS tenant, false AS is_ours, 0 AS n WHERE NOT ({has_ordered_global_subscription})
    UNION ALL
    SELECT b.tenant, {is_in_share}, f.n + {is_in_share}::int
      FROM found f
     CROSS JOIN LATERAL (SELECT o.tenant, {bucket_of(o.tenant)} AS number FROM webhook_tenant_outbox o
                          WHERE o.tenant > f.tenant ORDER BY o.tenant LIMIT 1) b
     WHERE f.n < %(max_tenants)s
),
turn AS MATERIALIZED (
    SELECT CASE WHEN count(*) > 1 THEN greatest(1, %(batch)s / greatest(1, max(f.n), %(known_tenants)s)) ELSE 0 END AS size,
           CASE max(f.n) WHEN %(max_tenants)s THEN max(f.tenant) ELSE '' END AS next_after
      FROM found f
),
-- The oldest events of each tenant, and the oldest events without a tenant. BETWEEN instead of = keeps the planner from
-- using the primary key.
turns AS MATERIALIZED (
    SELECT * FROM (
        SELECT o.*
          FROM found t
         CROSS JOIN LATERAL (
               {ready_outbox_rows} AND o.tenant BETWEEN t.tenant AND t.tenant
                ORDER BY o.tenant, o.id LIMIT (SELECT size FROM turn)) o
         WHERE t.is_ours
        UNION ALL
        SELECT o.*
          FROM (SELECT {bucket_of(NULL)}) AS b(number)
         CROSS JOIN ({ready_outbox_rows} AND o.tenant IS NULL ORDER BY o.tenant, o.id LIMIT (SELECT size FROM turn)) o
         WHERE {is_in_share}
        OFFSET 0) o
     WHERE o.id NOT IN (SELECT unnest(%(known)s::bigint[]))
),
-- Pass the ids through an array, which the planner expects to be small enough to hash.
batch AS MATERIALIZED (SELECT unnest(%(known)s::bigint[] || ARRAY(SELECT id FROM turns)) AS id),
chosen AS (
    SELECT * FROM turns
    UNION ALL
    (SELECT * FROM ({ready_outbox_rows} AND o.id NOT IN (SELECT id FROM batch) ORDER BY o.id LIMIT %(window)s) b
      WHERE {is_in_share} ORDER BY b.id LIMIT %(ahead)s)
)
SELECT t.next_after, d.id IN (SELECT id FROM batch) AS is_turn, d.*
  FROM turn t
  LEFT JOIN ({event_details_query} OFFSET 0) d ON true

-- name: fan_out
-- The fan-out may lease its new deliveries to this worker, and then it commits asynchronously.
-- Recording their attempts makes it durable before any request is sent.
-- A crash in between undoes the deliveries and their leases.
-- They are created again under new ids, so no fencing token is issued twice.
-- The commit follows the result, which is kept small enough for a socket's buffer, so a frozen worker cannot delay it.
SELECT pg_sequence_last_value('webhook_silent_commits'), min(f.outcome), min(f.deliveries), min(f.made_at),
       CASE WHEN count(f.id) > 0 THEN array_agg(f.place) END, array_agg(f.id), array_agg(f.subscription_id),
       array_agg(f.max_attempts), array_agg(f.tenant IS NOT NULL), array_agg(f.endpoint_version),
       CASE WHEN count(f.id) > 0 THEN set_config('synchronous_commit', 'off', true) END
  FROM webhook_fan_out(
           %(worker_id)s, %(buckets)s, %(event_ids)s, %(positions)s, %(key_ids)s, %(payloads)s, %(macs)s,
           %(hash_key)s, %(changed_refs)s, %(sealed_refs)s, %(missed_refs)s, %(hashed_ids)s, %(hashes)s,
           %(checked)s, %(filtered_events)s, %(filtered_subscriptions)s, %(conditions)s, %(max_deliveries)s,
           %(lease)s, CASE WHEN {is_environment_accepted} THEN %(slots)s::bigint ELSE 0 END,
           %(room)s, %(subscriptions)s, %(rooms)s,
           %(tenant_room)s, %(tenants)s, %(tenant_rooms)s) f;

-- name: correct_future_times
SELECT webhook_correct_future_times()
