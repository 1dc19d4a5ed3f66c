-- Lists use keyset pagination and sort by time only:
-- an index on duration or attempts would be rewritten by every attempt.
-- Each lookup of a search reads one index range. Replays and discards write state and trail in one statement.
-- They change only deliveries that are not leased,
-- so instead of a fencing token they are guarded by the state that is read under the row lock.

-- name: delivery_columns
-- A delivery's columns, with the lease and a discard's reason hidden from tenants.
-- The tenants' view cannot hide them, because partial indexes and writes need the plain columns.
d.id, d.event_id, d.event_type, d.subscription_id, d.current_state, d.seq, d.attempt_count, d.max_attempts,
d.budget_start, d.last_status, d.last_error,
CASE WHEN {is_still_deferred} THEN d.deferred_from ELSE d.next_attempt_at END AS next_attempt_at,
CASE WHEN {is_still_deferred} THEN d.deferred_for END AS deferred_for,
CASE WHEN {is_still_deferred} AND d.deferred_for = 'endpoint' THEN d.deferred_until END AS last_request_at,
CASE WHEN d.next_attempt_at = d.deferred_until AND d.worker_id IS NULL THEN d.deferred_for END AS waited_for,
CASE WHEN fencepost_tenant() IS NULL THEN d.worker_id END AS worker_id,
CASE WHEN fencepost_tenant() IS NULL THEN d.fencing_token ELSE 0 END AS fencing_token,
CASE WHEN fencepost_tenant() IS NULL THEN d.lease_expires_at END AS lease_expires_at,
CASE WHEN fencepost_tenant() IS NOT NULL AND starts_with(d.dead_reason, 'discarded') THEN 'discarded'
     ELSE d.dead_reason END AS dead_reason,
d.dead_at, d.discarded_at, d.replay_id, d.created_at, d.updated_at, d.tenant

-- name: list_deliveries
SELECT {delivery_columns}
  FROM webhook_deliveries d
 WHERE {conditions} AND {keyset}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: list_for_several_subs_or_tenants
-- Takes the newest rows of each subscription or tenant from its index range, then merges them.
SELECT d.*
  FROM unnest(%(each)s::{type}[]) AS of(value)
 CROSS JOIN LATERAL (
       SELECT {delivery_columns}
         FROM webhook_deliveries d
        WHERE d.{column} = of.value AND {conditions} AND {keyset}
        ORDER BY {order}
        LIMIT %(limit)s) d
 ORDER BY {order}
 LIMIT %(limit)s

-- name: find_last_row_to_scan
-- Find the last row that one page of a list may scan.
SELECT d.id, {at} AS at
  FROM webhook_deliveries d
 WHERE {conditions} AND {keyset}
 ORDER BY {order}
OFFSET %(reach)s LIMIT 1

-- name: reload_and_match_deliveries
SELECT {delivery_columns}, ({conditions}) IS TRUE AS matches
  FROM unnest(%(ids)s::uuid[]) WITH ORDINALITY AS shown(id, place)
  JOIN webhook_deliveries d ON d.id = shown.id
 ORDER BY shown.place

-- name: get_delivery
SELECT {delivery_columns} FROM webhook_deliveries d WHERE d.id = %(id)s

-- name: list_event_deliveries
SELECT {delivery_columns} FROM webhook_deliveries d WHERE d.event_id = %(event_id)s
 ORDER BY CASE WHEN NOT %(failures_first)s THEN 0
               WHEN d.current_state = 'DELIVERED' OR d.discarded_at IS NOT NULL THEN 3
               WHEN d.current_state = 'DLQ' THEN 0
               WHEN d.last_error IS NOT NULL THEN 1
               ELSE 2 END, d.id
 LIMIT %(limit)s

-- name: list_deliveries_of_events
SELECT d.*
  FROM unnest(%(ids)s::uuid[]) AS e(id)
 CROSS JOIN LATERAL (SELECT * FROM (SELECT {delivery_columns} FROM webhook_deliveries d
                                     WHERE d.event_id = e.id OFFSET 0) d
                      ORDER BY d.id LIMIT %(maximum)s) d

-- name: read_trail
SELECT a.seq, a.state, a.created_at, a.worker_id, a.fencing_token, a.http_status_code, a.latency_ms,
       a.error_message, a.detail
  FROM webhook_delivery_attempts a
 WHERE a.delivery_id = %(id)s
 ORDER BY a.seq

-- name: read_fenced_writes
SELECT f.delivery_id, f.worker_id, f.fencing_token, f.would_write, f.noted_at, f.detail
  FROM webhook_fenced_writes f
 WHERE f.delivery_id = %(id)s
 ORDER BY f.noted_at, f.id

-- name: read_sealed_response
SELECT r.sealed FROM webhook_responses r WHERE r.delivery_id = %(id)s AND r.attempt = %(attempt)s

-- name: count_deliveries_by_state
SELECT d.current_state, count(*) FROM webhook_deliveries d GROUP BY d.current_state

-- name: count_subscription_deliveries_by_state
SELECT d.current_state, count(*)
  FROM webhook_deliveries d
 WHERE d.subscription_id = %(sub)s
 GROUP BY d.current_state

-- name: count_deliveries_up_to_cap
SELECT count(*) FROM (SELECT FROM webhook_deliveries d WHERE {conditions} LIMIT %(maximum)s) c

-- name: count_with_times
SELECT count(*), coalesce(sum(c.times), 0)::bigint,
       CASE WHEN count(*) < least(%(few)s, %(maximum)s) THEN coalesce(array_agg(c.id), '{{}}') END
  FROM (SELECT d.id, {times} AS times FROM webhook_deliveries d WHERE {conditions} LIMIT %(maximum)s) c

-- name: limit_statement_time
SELECT set_config('statement_timeout', %(limit)s, true)

-- name: count_within_scan_limit
SELECT count(*)
  FROM (SELECT FROM webhook_deliveries d WHERE {conditions} ORDER BY {order} LIMIT %(maximum)s) c

-- name: search_by_id_prefix
(SELECT 'delivery' AS kind, d.id::text AS id, d.event_type AS label, d.created_at AS at, d.tenant
   FROM webhook_deliveries d
  WHERE d.id BETWEEN %(low)s AND %(high)s AND (%(tenant)s::text IS NULL OR d.tenant = %(tenant)s)
  ORDER BY d.id DESC LIMIT %(limit)s)
UNION ALL
(SELECT 'event', e.id::text, e.event_type, e.created_at, e.tenant
   FROM webhook_events e WHERE e.id BETWEEN %(low)s AND %(high)s AND (%(tenant)s::text IS NULL OR e.tenant = %(tenant)s)
  ORDER BY e.id DESC LIMIT %(limit)s)
UNION ALL
(SELECT 'replay', r.id::text, coalesce(r.reason, ''), r.created_at, r.tenant
   FROM webhook_replays r
  WHERE r.id BETWEEN %(low)s AND %(high)s AND (%(tenant)s::text IS NULL OR r.tenant = %(tenant)s)
  ORDER BY r.id DESC LIMIT %(limit)s)
UNION ALL
(SELECT 'subscription', s.id::text, s.name, s.created_at, s.tenant
   FROM webhook_subscriptions s
  WHERE s.id BETWEEN %(low)s AND %(high)s AND (%(tenant)s::text IS NULL OR s.tenant = %(tenant)s)
  ORDER BY s.id DESC LIMIT %(limit)s)

-- name: search_by_idempotency_key
-- Idempotency keys are printable ASCII and sort in byte order,
-- so a prefix search is an index range even in a generic plan.
SELECT 'event' AS kind, k.event_id::text AS id, k.key AS label,
       (SELECT e.created_at FROM webhook_events e WHERE e.id = k.event_id) AS at, nullif(k.tenant, '') AS tenant, true AS is_by_key
  FROM webhook_idempotency_keys k
 WHERE k.key >= %(text)s AND k.key < %(text)s || chr(127) AND (%(tenant)s::text IS NULL OR k.tenant = %(tenant)s)
 ORDER BY k.key LIMIT %(limit)s

-- name: search_by_reference
SELECT 'event' AS kind, e.id::text AS id, e.event_type AS label, e.created_at AS at, e.tenant
  FROM webhook_events e
 WHERE e.id = ANY (%(waiting)s::uuid[] || ARRAY(
       SELECT h.event_id
         FROM unnest(%(hashes)s::uuid[]) AS of(hash)
        CROSS JOIN webhook_buckets_in_use b   -- the index is in order only within each bucket
        CROSS JOIN LATERAL (
              SELECT h.event_id FROM webhook_hashed_references h
               WHERE h.bucket = b.bucket AND (%(tenant)s::text IS NULL OR h.tenant = %(tenant)s)
                 AND h.hash BETWEEN of.hash AND of.hash   -- with "=", the primary key could supply the order
               ORDER BY h.hash DESC, h.event_id DESC LIMIT %(limit)s) h))
 ORDER BY e.id DESC
 LIMIT %(limit)s

-- name: search_by_name_prefix
(SELECT 'tenant' AS kind, t.id, t.id AS label, t.created_at AS at, t.id AS tenant
   FROM webhook_tenants t
  WHERE starts_with(t.id, %(text)s) AND (%(tenant)s::text IS NULL OR t.id = %(tenant)s)
  ORDER BY t.id LIMIT %(limit)s)
UNION ALL
(SELECT 'tenant', t.id, t.id, t.created_at, t.id
   FROM webhook_tenants t
  WHERE starts_with(lower(t.name) COLLATE "C", lower(%(text)s)) AND t.name IS NOT NULL
    AND NOT starts_with(t.id, %(text)s) AND (%(tenant)s::text IS NULL OR t.id = %(tenant)s)
  ORDER BY lower(t.name) COLLATE "C" LIMIT %(limit)s)
UNION ALL
(SELECT 'subscription', s.id::text, s.name, s.created_at, s.tenant
   FROM webhook_subscriptions s
  WHERE starts_with(lower(s.name) COLLATE "C", lower(%(text)s)) AND s.removed_at IS NULL
    AND (%(tenant)s::text IS NULL OR s.tenant = %(tenant)s)
  ORDER BY lower(s.name) COLLATE "C" LIMIT %(limit)s)
UNION ALL
(SELECT 'worker', w.worker_id, w.node, w.started_at, NULL
   FROM webhook_workers w WHERE starts_with(w.worker_id, %(text)s) AND %(tenant)s::text IS NULL
  ORDER BY w.started_at DESC LIMIT %(limit)s)

-- name: search_names_by_substring
-- No index supports a substring search, so this statement and search_keys_by_substring scan a limited number of rows.
(SELECT 'tenant' AS kind, t.id, t.id AS label, t.created_at AS at, t.id AS tenant
   FROM (SELECT id, name, created_at FROM webhook_tenants ORDER BY id LIMIT %(names)s) t
  WHERE {has_text_in_id_or_name}
  ORDER BY t.id LIMIT %(limit)s)
UNION ALL
(SELECT 'subscription', s.id::text, s.name, s.created_at, s.tenant
   FROM (SELECT id, name, created_at, tenant, removed_at, endpoint_origin FROM webhook_subscriptions
          ORDER BY id DESC LIMIT %(names)s) s
  WHERE (strpos(lower(s.name), lower(%(text)s)) > 0 OR strpos(s.endpoint_origin || ':', '://' || %(host)s || ':') > 0)
    AND s.removed_at IS NULL
  ORDER BY s.name LIMIT %(limit)s)

-- name: find_subscriptions_by_url
-- An address ends where a port, a segment of the path or a query begins.
SELECT s.id, rtrim(split_part(u.address, '?', 1), '/') = %(address)s AS is_exact
  FROM (SELECT id, endpoint_masked FROM webhook_subscriptions ORDER BY id DESC LIMIT %(names)s) s
 CROSS JOIN LATERAL (SELECT split_part(s.endpoint_masked, '://', 2) AS address) u
 WHERE starts_with(u.address, %(address)s) AND substr(u.address, length(%(address)s) + 1, 1) IN ('', ':', '/', '?')
 ORDER BY is_exact DESC
 LIMIT %(limit)s

-- name: has_unsearched_names
SELECT EXISTS (SELECT FROM webhook_tenants OFFSET %(names)s)
    OR EXISTS (SELECT FROM webhook_subscriptions OFFSET %(names)s)

-- name: search_keys_by_substring
SELECT 'event' AS kind, e.id::text AS id, e.idempotency_key AS label, e.created_at AS at, e.tenant
  FROM (SELECT id, idempotency_key, created_at, tenant FROM webhook_events
         WHERE id <= %(start)s ORDER BY id DESC LIMIT %(events)s) e
 WHERE lower(e.idempotency_key COLLATE "C") LIKE ALL (%(patterns)s::text[])
 ORDER BY e.id DESC LIMIT %(limit)s

-- name: search_types_by_substring
SELECT t.name
  FROM ((SELECT event_type AS name FROM webhook_events WHERE id <= %(start)s ORDER BY id DESC LIMIT %(events)s)
        UNION (SELECT name FROM webhook_event_types LIMIT %(names)s) OFFSET 0) t
 WHERE strpos(lower(t.name), lower(%(text)s)) > 0
 ORDER BY t.name LIMIT %(limit)s

-- name: find_first_unsearched_event
SELECT (SELECT id FROM webhook_events WHERE id <= %(start)s ORDER BY id DESC OFFSET %(events)s LIMIT 1)

-- name: replay_ctes(guard)
-- CTEs that replay the eligible deliveries in the caller's CTE "picked".
-- The CTE "judged" lists every locked delivery, with the obstacle that kept it from being replayed, if any.
t AS MATERIALIZED (SELECT fencepost_now() AS now),
found AS MATERIALIZED (
    SELECT l.*, p.place, l.seq <> p.seq AS has_moved
      FROM (SELECT * FROM picked ORDER BY id) p        -- lock the rows in id order, so that batches cannot deadlock
     CROSS JOIN LATERAL (
           SELECT d.id, d.current_state AS from_state, d.seq, d.subscription_id, d.event_id, d.next_attempt_at,
                  CASE WHEN d.next_attempt_at = d.deferred_until THEN d.deferred_for END AS waited_for,
                  -- A hold stops the retry schedule at the delivery's own due time.
                  coalesce(CASE WHEN d.deferred_for = 'hold' AND d.next_attempt_at = d.deferred_until
                                THEN d.deferred_from END,
                           d.next_attempt_at) AS counted_to
             FROM webhook_deliveries d
            WHERE d.id = p.id AND {guard}
              FOR NO KEY UPDATE OF d) l
),
judged AS MATERIALIZED (
    SELECT f.id, f.from_state, f.place, f.counted_to, f.waited_for, s.max_attempts, s.ordered,
           {follows_endpoint_health} AS follows_endpoint_health,
           r.detail ->> 'operator' AS replayed_by, r.created_at AS replayed_at,
           -- has_moved: the row changed while we waited for its lock,
           -- so it is newer than the snapshot that the joins see.
           CASE WHEN f.has_moved THEN 'moved'
                WHEN f.from_state NOT IN ('RETRIED', 'DLQ', 'DELIVERED') THEN 'state'
                WHEN s.removed_at IS NOT NULL OR s.id IS NULL THEN 'removed'
                WHEN e.erased_at IS NOT NULL THEN 'erased'
                WHEN r.seq IS NOT NULL THEN 'replayed' END AS obstacle
      FROM found f
     CROSS JOIN t
      LEFT JOIN webhook_subscriptions s ON s.id = f.subscription_id
      LEFT JOIN webhook_events e ON e.id = f.event_id AND e.erased_at IS NOT NULL
      -- Detects a repeated request, such as a double click: the delivery was just replayed and is waiting for a worker.
      LEFT JOIN LATERAL (
           SELECT a.seq, a.detail, a.created_at
             FROM webhook_delivery_attempts a
            WHERE f.from_state = 'RETRIED' AND f.next_attempt_at <= t.now
              AND a.delivery_id = f.id AND a.seq = f.seq - 1 AND a.state = 'REPLAYED'
           OFFSET 0) r ON true
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'RETRIED', seq = d.seq + 2,
           next_attempt_at = t.now + j.place * interval '1 microsecond',   -- stagger the due times to keep the order
           -- Sending a waiting retry now keeps its remaining attempts and its lane.
           -- A finished delivery gets a new set of attempts, in the lane for replays.
           -- Under three-days an early retry is an extra one, so that the days are not cut short.
           budget_start = CASE WHEN j.from_state <> 'RETRIED' THEN d.attempt_count
                               WHEN j.follows_endpoint_health AND j.counted_to > t.now
                               THEN least(d.attempt_count, d.budget_start + 1)
                               ELSE d.budget_start END,
           first_attempt_at = CASE WHEN j.from_state = 'RETRIED'
                                   THEN d.first_attempt_at + greatest(t.now - j.counted_to, '0') END,
           max_attempts = CASE WHEN j.from_state = 'RETRIED' THEN d.max_attempts
                               WHEN fencepost_is_test(d.event_type) THEN 1
                               ELSE j.max_attempts END,
           expiries = CASE WHEN j.from_state = 'RETRIED' THEN d.expiries ELSE 0 END,
           lane = CASE WHEN j.from_state = 'RETRIED' THEN d.lane ELSE 1 END,
           -- An ordered subscription sends it at its original place in the order.
           is_ordered = d.is_ordered OR j.ordered,
           dead_at = NULL, dead_reason = NULL, discarded_at = NULL,
           replay_id = coalesce(%(replay_id)s, d.replay_id),
           moved_in = pg_current_xact_id(), updated_at = t.now
      FROM judged j CROSS JOIN t
     WHERE d.id = j.id AND j.obstacle IS NULL
    RETURNING d.id, d.seq, d.fencing_token, j.from_state, j.waited_for
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT m.id, m.seq - 1, 'REPLAYED', m.fencing_token,
           jsonb_strip_nulls(jsonb_build_object('operator', %(actor)s::text, 'reason', %(reason)s::text,
                                                'replay_id', %(replay_id)s::uuid, 'waited_for', m.waited_for)), t.now
      FROM moved m CROSS JOIN t
    UNION ALL
    SELECT m.id, m.seq, 'RETRIED', m.fencing_token,
           jsonb_build_object('delay_ms', 0, 'due_at', t.now,
                              'reason', CASE WHEN m.from_state = 'RETRIED' THEN 'send_now' ELSE 'replay' END), t.now
      FROM moved m CROSS JOIN t
)

-- name: replay_delivery
WITH picked AS MATERIALIZED (SELECT d.id, d.seq, 0 AS place FROM webhook_deliveries d WHERE d.id = %(id)s),
{replay_ctes(true)}
SELECT j.from_state, j.obstacle, j.replayed_by, j.replayed_at FROM judged j

-- name: resume_retries
-- Sends again the deliveries whose retries were ended when these replays stopped.
WITH picked AS MATERIALIZED (
    SELECT d.id, d.seq, row_number() OVER (ORDER BY d.id) AS place FROM webhook_deliveries d
     WHERE d.replay_id = ANY (%(stopped)s) AND d.dead_reason = 'replay_stopped' AND d.discarded_at IS NULL
),
{replay_ctes(true)}
SELECT count(*) FROM moved

-- name: discard_ctes(guard)
-- CTEs that discard the deliveries in the caller's CTE "picked" that are neither leased nor delivered.
t AS MATERIALIZED (SELECT fencepost_now() AS now),
judged AS MATERIALIZED (
    SELECT l.*
      FROM (SELECT id FROM picked ORDER BY id) p       -- lock the rows in id order, so that batches cannot deadlock
     CROSS JOIN LATERAL (
           SELECT d.id, d.current_state AS from_state,
                  CASE WHEN d.next_attempt_at = d.deferred_until THEN d.deferred_for END AS waited_for,
                  CASE WHEN d.current_state NOT IN ('ENCRYPTED', 'RETRIED', 'DLQ') THEN 'state'
                       WHEN d.discarded_at IS NOT NULL THEN 'discarded' END AS obstacle
             FROM webhook_deliveries d
            WHERE d.id = p.id AND {guard}
              FOR NO KEY UPDATE OF d) l
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'DLQ', seq = d.seq + 2, next_attempt_at = NULL, discarded_at = t.now,
           dead_at = coalesce(d.dead_at, t.now),
           -- Expiry gives no dead_reason, and takes a waiting delivery only if its subscription was removed.
           dead_reason = coalesce(%(dead_reason)s, d.dead_reason, 'subscription_removed'),
           moved_in = pg_current_xact_id(), updated_at = t.now
      FROM judged j CROSS JOIN t
     WHERE d.id = j.id AND j.obstacle IS NULL
    RETURNING d.id, d.seq, d.fencing_token, d.dead_reason, j.waited_for
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT m.id, m.seq - 1, 'DISCARDED', m.fencing_token,
           jsonb_strip_nulls(jsonb_build_object('operator', %(actor)s::text, 'reason', %(reason)s::text,
                                                'waited_for', m.waited_for)), t.now
      FROM moved m CROSS JOIN t
    UNION ALL
    SELECT m.id, m.seq, 'DLQ', m.fencing_token, jsonb_build_object('reason', m.dead_reason), t.now
      FROM moved m CROSS JOIN t
)

-- name: discard_delivery
WITH picked AS MATERIALIZED (SELECT %(id)s::uuid AS id), {discard_ctes(true)}
SELECT j.from_state, j.obstacle FROM judged j
