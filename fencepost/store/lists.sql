-- SQL fragments for delivery lists: one per DeliveryFilter field, joined with AND, then those for keyset pagination.
-- No index includes the state, so a list filter on states also tests the indexed columns that those states imply.

-- name: ids_condition
d.id = ANY (%(f_id)s)

-- name: tenant_condition
d.tenant = %(f_tenant)s

-- name: tenants_condition
d.tenant = ANY (%(f_tenant)s)

-- name: subscription_condition
d.subscription_id = %(f_sub)s

-- name: subscriptions_condition
d.subscription_id = ANY (%(f_sub)s)

-- name: states_condition
d.current_state IN ({states})

-- name: is_leased
d.worker_id IS NOT NULL

-- name: is_dead_letter
d.dead_at IS NOT NULL

-- name: is_due
{is_waiting} AND d.next_attempt_at <= fencepost_now()

-- name: is_due_later
{is_waiting} AND d.next_attempt_at > fencepost_now()
AND ({is_deferred}) IS NOT TRUE

-- name: outcome_condition
-- The first three cases only save reading the trail. coalesce keeps the planner from expecting hardly any match.
-- As in the counts, the deliveries of removed tenants have no outcome.
coalesce(CASE WHEN d.current_state = 'DELIVERED' THEN 'arrived'
              WHEN d.dead_at IS NOT NULL AND d.attempt_count > 0 AND d.budget_start = 0 THEN 'failed'
              WHEN d.dead_at IS NULL AND d.seq <= 5 THEN 'open'
              ELSE webhook_outcome(d.id, d.seq) END = ANY (%(f_outcome)s), false)
AND fencepost_has_outcome(d.event_type)
AND d.subscription_id NOT IN (SELECT s.id FROM webhook_subscriptions s WHERE s.endpoint_origin = '(erased)')

-- name: is_unfinished
-- Each part of is_unfinished and is_undelivered has a partial index.
({is_waiting} OR {is_leased})

-- name: is_undelivered
(d.dead_at >= coalesce(%(f_dead_since)s::timestamptz, '-infinity') OR {is_waiting} OR {is_leased})

-- name: event_type_condition
d.event_type LIKE ANY (%(f_type)s::text[])

-- name: raw_or_renamed_type_condition
(d.event_type LIKE ANY (%(f_type)s::text[])
 OR regexp_replace(d.event_type, {renamed}, {name}) LIKE ANY (%(f_type)s::text[]))

-- name: created_since_condition
-- Ids contain created_at to the millisecond: the first condition uses the index, the second is exact.
d.id >= fencepost_uuid7_floor(%(f_since)s) AND d.created_at >= %(f_since)s

-- name: created_until_condition
d.id < fencepost_uuid7_floor(%(f_until)s + interval '1 millisecond') AND d.created_at < %(f_until)s

-- name: dlq_since_condition
d.dead_at >= %(f_since)s

-- name: dlq_until_condition
d.dead_at < %(f_until)s

-- name: dlq_status_condition
-- dlq_status_condition and dlq_error_condition use the same expressions as the index that groups dead letters,
-- so that a list of one subscription's dead letters can use that index.
coalesce(d.last_status, 0) = %(f_code)s

-- name: status_range_condition
-- Compare the plain column with constants,
-- so that PostgreSQL can test the status in the index without reading the table.
d.last_status BETWEEN {low} AND {high}

-- name: has_no_status
d.last_status IS NULL

-- name: has_error
-- A failure status implies that last_error is set. Saying so lets the planner use the partial index of failures.
d.last_error IS NOT NULL

-- name: dlq_error_condition
coalesce(d.last_error, '') = %(f_err)s

-- name: errors_condition
d.last_error = ANY (%(f_err)s)

-- name: failed_with_condition
{is_not_first_attempt_success}
AND (SELECT true FROM webhook_delivery_attempts e WHERE e.delivery_id = d.id AND ({failure}) LIMIT 1) IS TRUE

-- name: is_failure_with_status
e.state = 'FAILED' AND e.http_status_code BETWEEN {low} AND {high}

-- name: is_failure_with_error
{error_of_outcome} = {error}

-- name: min_attempts_condition
d.attempt_count >= %(f_min_attempts)s

-- name: max_attempts_condition
d.attempt_count <= %(f_max_attempts)s

-- name: min_duration_condition
-- Matches finished deliveries that took at least this long.
(d.next_attempt_at IS NULL AND d.worker_id IS NULL
 AND coalesce(d.dead_at, d.updated_at) >= d.created_at + %(f_min_ms)s * interval '1 millisecond')

-- name: find_events_by_key_or_ref
SELECT k.event_id FROM webhook_idempotency_keys k WHERE k.key = %(f_q)s AND {of_tenants}
UNION ALL
-- One hash at a time: before version 17, PostgreSQL may use the index for the array of buckets alone.
SELECT k.event_id FROM unnest(%(f_q_hashes)s::uuid[]) AS h(hash)
 CROSS JOIN LATERAL (
       SELECT k.event_id FROM webhook_reference_hashes k WHERE k.hash = h.hash AND {of_tenants} OFFSET 0) k

-- name: search_by_key_condition
-- ANY (ARRAY(...)) lets the planner use the index on event_id, even inside an OR.
d.event_id = ANY (ARRAY({event_ids}))

-- name: search_tenants_condition
k.tenant = ANY (%(f_q_tenants)s)

-- name: search_by_id_or_key_condition
(d.id BETWEEN %(f_q_low)s AND %(f_q_high)s OR d.event_id BETWEEN %(f_q_low)s AND %(f_q_high)s OR {by_key})

-- name: replay_condition
d.replay_id = %(f_replay)s

-- name: is_counted_in_statistic
-- Matches the deliveries that a statistic counted, by looking for the trail row (a) that it counted. As in
-- statistics/rollups.sql, that row's own time decides which period it belongs to.
d.updated_at >= coalesce(%(f_since)s::timestamptz, '-infinity') AND NOT {is_outside_statistics(d.event_type)}
AND (SELECT true FROM {counted_trail_rows} LIMIT 1) IS TRUE

-- name: times_counted_in_statistic
CASE WHEN {is_not_first_attempt_success} THEN (SELECT count(*) FROM {counted_trail_rows}) ELSE 1 END

-- name: counted_trail_rows
{trail_row_pairs}
 WHERE {statistic_condition}
   AND a.created_at >= coalesce(%(f_since)s::timestamptz, '-infinity')
   AND a.created_at < coalesce(%(f_until)s::timestamptz, 'infinity')

-- name: was_in_backlog
-- Matches the deliveries that were unfinished at a time.
(d.next_attempt_at IS NOT NULL OR d.updated_at >= %(f_until)s) AND NOT {is_outside_statistics(d.event_type)}
AND (SELECT a.state NOT IN ('DELIVERED', 'DLQ') FROM {trail_rows}
      WHERE a.created_at < coalesce(%(f_until)s::timestamptz, 'infinity')
      ORDER BY a.seq DESC LIMIT 1)

-- name: is_counted_as_delivered
a.state = 'DELIVERED' AND b.state <> 'WITHDRAWN'

-- name: is_counted_as_failed
a.state = 'RETRIED' AND b.state = 'FAILED' AND ({is_local_error(b)}) IS NOT TRUE

-- name: is_counted_as_dead
a.state = 'DLQ' AND b.state NOT IN ('DISCARDED', 'WITHDRAWN')

-- name: is_counted_as_replayed
a.seq > 5 AND a.state NOT IN ('LEASED', 'ATTEMPTED', 'RETRIED', 'DLQ')
AND b.state = 'ATTEMPTED' AND ({is_local_error(a)}) IS NOT TRUE AND NOT ({ends_no_replay(a)})

-- name: is_counted_as_retried
-- The first line only saves lookups: no such row follows an attempt, and no retry ends so early.
a.seq > 5 AND a.state NOT IN ('LEASED', 'ATTEMPTED', 'RETRIED', 'DLQ')
AND b.state = 'ATTEMPTED' AND b.detail ->> 'attempt' <> '1' AND ({is_local_error(a)}) IS NOT TRUE
AND {ends_no_replay(a)} AND (SELECT {cause} FROM {earlier_outcome(a)}) IS TRUE

-- name: is_counted_as_expired
a.state = 'LEASE_EXPIRED'

-- name: is_counted_as_total
a.state IN ('DELIVERED', 'DLQ') AND b.state NOT IN ('DISCARDED', 'WITHDRAWN')
AND (SELECT a.created_at - min(e.created_at) FILTER (WHERE e.seq = 1 AND e.detail ->> 'backfill' IS NULL)
       FROM webhook_delivery_attempts e WHERE e.delivery_id = a.delivery_id AND e.seq < a.seq
     HAVING NOT bool_or(e.state = 'REPLAYED' AND ({is_brought_forward(e)}) IS NOT TRUE))
    >= %(f_min_ms)s * interval '1 millisecond'

-- name: is_counted_in_segment_duration
b.state = ANY ({states}::text[]) AND {duration} >= %(f_min_ms)s * interval '1 millisecond'
AND ({is_kept_back}::boolean
     = (coalesce(a.detail ->> 'waited_for', '') = ANY ({kept_back_reasons}::text[]))) IS NOT FALSE

-- name: retry_due_at
CASE b.state WHEN 'RETRIED' THEN (b.detail ->> 'due_at')::timestamptz END

-- name: duration_whole
a.created_at - b.created_at

-- name: duration_until_due
CASE WHEN {retry_due_at} > b.created_at THEN least({retry_due_at}, a.created_at) - b.created_at END

-- name: duration_since_due
a.created_at - greatest(b.created_at, {retry_due_at})

-- name: worker_condition
-- A scalar subquery forces one index lookup per row; EXISTS could become a scan of the whole trail.
(d.worker_id = %(f_worker)s AND fencepost_tenant() IS NULL
 OR (SELECT true FROM webhook_delivery_attempts a
      WHERE a.delivery_id = d.id AND a.worker_id = %(f_worker)s LIMIT 1) IS TRUE)

-- name: has_fenced_write
-- Fenced writes are rare, and IN lets the planner start from that small table.
d.id IN (SELECT f.delivery_id FROM webhook_fenced_writes f)

-- name: has_no_fenced_write
NOT EXISTS (SELECT FROM webhook_fenced_writes f WHERE f.delivery_id = d.id)

-- name: is_discarded
d.discarded_at IS NOT NULL

-- name: is_not_discarded
d.discarded_at IS NULL

-- name: paused_condition
({is_subscription_paused(d.subscription_id)}) = %(f_paused)s

-- name: first_page_keyset
true

-- name: older_keyset
id < %(key_id)s

-- name: newer_keyset
id > %(key_id)s

-- name: scan_lower_bound
id >= %(reach_id)s

-- name: scan_upper_bound
id <= %(reach_id)s

-- name: dlq_scan_lower_bound
(dead_at, id) >= (%(reach_at)s, %(reach_id)s)

-- name: dlq_scan_upper_bound
(dead_at, id) <= (%(reach_at)s, %(reach_id)s)

-- name: newest_first_order
id DESC

-- name: oldest_first_order
id

-- name: dlq_older_keyset
(dead_at, id) < (%(key_at)s, %(key_id)s)

-- name: dlq_newer_keyset
(dead_at, id) > (%(key_at)s, %(key_id)s)

-- name: dlq_newest_first_order
dead_at DESC, id DESC

-- name: dlq_oldest_first_order
dead_at, id
