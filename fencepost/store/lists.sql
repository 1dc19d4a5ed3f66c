-- SQL fragments for delivery lists: one per DeliveryFilter field, joined with AND, then those for keyset pagination. No index
-- includes the state, so a list filter on states also tests the indexed columns that those states imply.

-- name: read_clock
SELECT fencepost_now();

-- name: is_bound_to_tenant
SELECT current_user = 'fencepost_tenant'

-- name: force_index_order
SELECT set_config(name, 'off', true) FROM unnest('{enable_seqscan, enable_bitmapscan, enable_sort, jit}'::text[]) AS name

-- name: everything
true

-- name: id
d.id = ANY (%(f_id)s)

-- name: tenant_one
d.tenant = %(f_tenant)s

-- name: tenant_many
d.tenant = ANY (%(f_tenant)s)

-- name: sub_one
d.subscription_id = %(f_sub)s

-- name: sub_many
d.subscription_id = ANY (%(f_sub)s)

-- name: state
d.current_state IN ({states})

-- name: waiting
d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL

-- name: held
d.worker_id IS NOT NULL

-- name: dead
d.dead_at IS NOT NULL

-- name: phase_waiting
d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.next_attempt_at <= fencepost_now()

-- name: phase_sleeping
d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.next_attempt_at > fencepost_now() AND ({is_deferred}) IS NOT TRUE

-- name: phase_deferred
-- A delivery whose last request is due no longer waits for its endpoint.
{is_deferred} AND d.next_attempt_at > fencepost_now()

-- name: type
d.event_type LIKE ANY (%(f_type)s::text[])

-- name: type_as_sent
(d.event_type LIKE ANY (%(f_type)s::text[])
 OR regexp_replace(d.event_type, {renamed}, {name}) LIKE ANY (%(f_type)s::text[]))

-- name: since
-- Ids contain created_at to the millisecond: the first condition uses the index, the second is exact.
d.id >= fencepost_uuid7_floor(%(f_since)s) AND d.created_at >= %(f_since)s

-- name: until
d.id < fencepost_uuid7_floor(%(f_until)s + interval '1 millisecond') AND d.created_at < %(f_until)s

-- name: entered_since
d.dead_at >= %(f_since)s

-- name: entered_until
d.dead_at < %(f_until)s

-- name: code_one
-- code_one and err_one use the same expressions as the index that groups dead letters, so that a list of one subscription's dead
-- letters can use that index.
coalesce(d.last_status, 0) = %(f_code)s

-- name: code
-- Compare the plain column with constants, so that PostgreSQL can test the status in the index without reading the table.
d.last_status BETWEEN {low} AND {high}

-- name: no_code
d.last_status IS NULL

-- name: failed
-- A failure status implies that last_error is set. Saying so lets the planner use the partial index of failures.
d.last_error IS NOT NULL

-- name: err_one
coalesce(d.last_error, '') = %(f_err)s

-- name: err
d.last_error = ANY (%(f_err)s)

-- name: err_5xx
-- The error token_unavailable is stored as http_5xx without a status, so the status tells the two errors apart.
(d.last_error <> 'http_5xx' OR CASE WHEN %(f_answered)s THEN d.last_status IS NOT NULL ELSE d.last_status IS NULL END)

-- name: min_attempts
d.attempt_count >= %(f_min_attempts)s

-- name: max_attempts
d.attempt_count <= %(f_max_attempts)s

-- name: min_ms
-- Matches finished deliveries that took at least this long.
(d.next_attempt_at IS NULL AND d.worker_id IS NULL
 AND coalesce(d.dead_at, d.updated_at) >= d.created_at + %(f_min_ms)s * interval '1 millisecond')

-- name: q_key
-- Match by idempotency key or reference. ANY (ARRAY(...)) lets the planner use the index on event_id, even inside an OR.
d.event_id = ANY (ARRAY(
    SELECT k.event_id FROM webhook_idempotency_keys k WHERE k.key = %(f_q)s
    UNION ALL
    SELECT k.event_id FROM webhook_tenant_idempotency_keys k WHERE k.key = %(f_q)s AND {of_tenants}
    UNION ALL
    SELECT k.event_id FROM webhook_reference_hashes k WHERE k.hash = ANY (%(f_q_hashes)s::uuid[]) AND {of_tenants}))

-- name: q_of_tenants
k.tenant = ANY (%(f_q_tenants)s)

-- name: q_id
(d.id BETWEEN %(f_q_low)s AND %(f_q_high)s OR d.event_id BETWEEN %(f_q_low)s AND %(f_q_high)s OR {by_key})

-- name: replay
d.replay_id = %(f_replay)s

-- name: counted
-- Matches the deliveries that a statistic counted, by looking for the trail row (a) that it counted. As in
-- statistics/rollups.sql, that row's own time decides which period it belongs to. Row b is the one before it.
d.updated_at >= coalesce(%(f_since)s::timestamptz, '-infinity') AND d.event_type NOT LIKE 'fencepost.%%'
AND (SELECT true
       FROM webhook_delivery_attempts a
      CROSS JOIN LATERAL (SELECT * FROM webhook_delivery_attempts b WHERE b.delivery_id = a.delivery_id AND b.seq = a.seq - 1 OFFSET 0) b
      WHERE a.delivery_id = d.id AND {figure}
        AND a.created_at >= coalesce(%(f_since)s::timestamptz, '-infinity') AND a.created_at < coalesce(%(f_until)s::timestamptz, 'infinity')
      LIMIT 1) IS TRUE

-- name: is_eventful
-- Excludes deliveries that succeeded at the first attempt (five trail rows), which saves looking up their trails.
(d.seq > 5 OR d.current_state <> 'DELIVERED')

-- name: counted_delivered
a.state = 'DELIVERED'

-- name: counted_failed
a.state = 'RETRIED' AND b.state = 'FAILED' AND b.detail ->> 'class' IS DISTINCT FROM 'local_error'

-- name: counted_dead
a.state = 'DLQ' AND b.state <> 'DISCARDED'

-- name: is_brought_forward
-- TrailRow.is_brought_forward, in SQL. Tenants' views call the worker "an operator".
{row}.state = 'REPLAYED' AND {row}.detail ->> 'reason' = 'the endpoint is back'
AND {row}.detail ->> 'operator' IN ('a worker', 'an operator')

-- name: counted_replayed
a.state = 'REPLAYED' AND ({a_is_brought_forward}) IS NOT TRUE

-- name: counted_total
a.state IN ('DELIVERED', 'DLQ') AND b.state <> 'DISCARDED'
AND (SELECT a.created_at - min(e.created_at) FILTER (WHERE e.seq = 1 AND e.detail ->> 'backfill' IS NULL)
       FROM webhook_delivery_attempts e WHERE e.delivery_id = a.delivery_id AND e.seq < a.seq
     HAVING NOT bool_or(e.state = 'REPLAYED' AND ({e_is_brought_forward}) IS NOT TRUE))
    >= %(f_min_ms)s * interval '1 millisecond'

-- name: counted_segment
b.state = ANY ({states}::text[]) AND {duration} >= %(f_min_ms)s * interval '1 millisecond'
AND ({is_held}::boolean = (coalesce(a.detail ->> 'waited_for', '') = ANY ({held_reasons}::text[]))) IS NOT FALSE

-- name: due
CASE b.state WHEN 'RETRIED' THEN (b.detail ->> 'due_at')::timestamptz END

-- name: duration_whole
a.created_at - b.created_at

-- name: duration_until_due
CASE WHEN {due} > b.created_at THEN least({due}, a.created_at) - b.created_at END

-- name: duration_since_due
a.created_at - greatest(b.created_at, {due})

-- name: worker
-- A scalar subquery forces one index lookup per row; EXISTS could become a scan of the whole trail.
(d.worker_id = %(f_worker)s AND fencepost_tenant() IS NULL
 OR (SELECT true FROM webhook_delivery_attempts a
      WHERE a.delivery_id = d.id AND a.worker_id = %(f_worker)s LIMIT 1) IS TRUE)

-- name: fenced
-- Fenced writes are rare, and IN lets the planner start from that small table.
d.id IN (SELECT f.delivery_id FROM webhook_fenced_writes f)

-- name: not_fenced
NOT EXISTS (SELECT FROM webhook_fenced_writes f WHERE f.delivery_id = d.id)

-- name: discarded
d.discarded_at IS NOT NULL

-- name: not_discarded
d.discarded_at IS NULL

-- name: from_the_start
true

-- name: older_than
id < %(key_id)s

-- name: newer_than
id > %(key_id)s

-- name: down_to
id >= %(reach_id)s

-- name: up_to
id <= %(reach_id)s

-- name: entered_down_to
(dead_at, id) >= (%(reach_at)s, %(reach_id)s)

-- name: entered_up_to
(dead_at, id) <= (%(reach_at)s, %(reach_id)s)

-- name: newest_first
id DESC

-- name: oldest_first
id

-- name: entered_before
(dead_at, id) < (%(key_at)s, %(key_id)s)

-- name: entered_after
(dead_at, id) > (%(key_at)s, %(key_id)s)

-- name: last_entered_first
dead_at DESC, id DESC

-- name: first_entered_first
dead_at, id
