-- The invariants that stored data must satisfy.
-- A rule's first comment line is shown to users, and its query returns the violations.
-- Each batch of deliveries or events is checked in one read-only statement with one snapshot,
-- so concurrent changes cause no false alarms.
-- Slowness is not a violation; `fencepost doctor` reports that.

-- name: id_range_condition
{id} > %(after)s AND {id} <= %(last)s

-- name: id_list_condition
{id} = ANY (%(ids)s::uuid[])

-- name: verify_deliveries
-- The full join finds both deliveries without a trail and trails without a delivery. It also rules out a nested loop,
-- whatever the planner estimates.
WITH
chain AS MATERIALIZED (
    SELECT a.delivery_id, a.seq, a.state, a.worker_id, a.fencing_token, a.created_at, a.detail AS said,
           lag(a.state) OVER d AS before, lag(a.state, 2) OVER d AS before_that, lead(a.state) OVER d AS after,
           lag(a.worker_id) OVER d AS worker_before, lag(a.fencing_token) OVER d AS token_before,
           lag(a.detail) OVER d AS said_before, lag(a.detail, 2) OVER d AS said_before_that,
           lag(a.created_at) OVER d AS moment_before
      FROM webhook_delivery_attempts a
     WHERE {trail_ids}
    WINDOW d AS (PARTITION BY a.delivery_id ORDER BY a.seq)
),
told AS (
    SELECT c.delivery_id, count(*) AS rows, min(c.seq) AS first_seq, max(c.seq) AS last_seq,
           max(c.state) FILTER (WHERE c.after IS NULL) AS last_state,
           max(c.said ->> 'reason') FILTER (WHERE c.after IS NULL) AS last_reason,
           count(*) FILTER (WHERE c.state = 'LEASED') AS leases,
           count(*) FILTER (WHERE c.state = 'ATTEMPTED') AS attempts
      FROM chain c
     GROUP BY c.delivery_id
),
compared AS MATERIALIZED (
    SELECT coalesce(d.id, h.delivery_id) AS delivery_id, d.id IS NULL AS is_gone,
           h.rows, h.first_seq, h.last_seq, h.last_state, h.last_reason, h.leases, h.attempts,
           d.event_id, d.current_state, d.seq, d.attempt_count, d.max_attempts, d.budget_start, d.worker_id,
           d.lease_expires_at, d.fencing_token, d.dead_reason
      FROM (SELECT * FROM webhook_deliveries d WHERE {delivery_ids}) d
      FULL JOIN told h ON h.delivery_id = d.id
)
{rules}

-- name: delivery_gaps
-- trail rows are numbered from 1 without gaps
SELECT c.delivery_id, c.first_seq, c.last_seq, c.rows
  FROM compared c
 WHERE c.first_seq <> 1 OR c.last_seq <> c.rows

-- name: delivery_moves
-- every transition is legal and directly follows its cause
SELECT c.delivery_id, c.seq, c.before_that, c.before, c.state
  FROM chain c
 WHERE CASE WHEN c.before IS NULL THEN c.state <> 'RECEIVED'
            WHEN c.state = ANY (%(facts)s) THEN c.before = ANY (%(facts)s) OR c.after IS NULL
            WHEN c.before = ANY (%(facts)s) THEN c.before_that || '>' || c.before || '>' || c.state <> ALL (%(moves)s)
            ELSE c.before || '>' || c.state <> ALL (%(moves)s) END

-- name: delivery_newest
-- a delivery's state matches the end of its trail
SELECT c.delivery_id, c.seq, c.current_state, c.last_seq, c.last_state
  FROM compared c
 WHERE NOT c.is_gone AND (c.last_seq, c.last_state) IS DISTINCT FROM (c.seq, c.current_state)

-- name: delivery_vanished
-- no unfinished delivery was deleted
SELECT c.delivery_id, c.last_seq, c.last_state
  FROM compared c
 WHERE c.is_gone AND c.last_state <> ALL (%(finished)s)
   -- Stored trails may belong to deliveries that once left for another database.
   AND NOT EXISTS (SELECT FROM webhook_departures m WHERE m.delivery_id = c.delivery_id AND m.seq = c.last_seq)

-- name: delivery_tokens
-- the fencing token increases by one at each claim, and only then
SELECT c.delivery_id, c.seq, c.state, c.token_before, c.fencing_token
  FROM chain c
 WHERE c.before IS NOT NULL
   AND c.fencing_token IS DISTINCT FROM c.token_before + CASE WHEN c.state = 'LEASED' THEN 1 ELSE 0 END
UNION ALL
SELECT c.delivery_id, c.seq, c.current_state, c.leases, c.fencing_token
  FROM compared c
 WHERE c.fencing_token <> c.leases

-- name: delivery_writers
-- only the holder of a lease uses or ends it
SELECT c.delivery_id, c.seq, c.before, c.state, c.worker_before, c.worker_id
  FROM chain c
 WHERE c.before IN ('LEASED', 'ATTEMPTED', 'FAILED', 'RELEASED') AND c.worker_id IS DISTINCT FROM c.worker_before

-- name: delivery_expiries
-- no lease is reaped before it expires
SELECT c.delivery_id, c.seq, c.worker_id, c.moment_before AS held_since, c.created_at AS taken_back_at
  FROM chain c
 WHERE c.state = 'LEASE_EXPIRED'
   AND c.created_at < c.moment_before + make_interval(secs => (
           CASE WHEN c.before = 'LEASED' THEN c.said_before ELSE c.said_before_that END ->> 'lease_seconds')::float8)

-- name: delivery_early
-- nothing is claimed before it is due, unless its subscription was removed
SELECT c.delivery_id, c.seq, c.said_before ->> 'due_at' AS due_at, c.created_at AS claimed_at
  FROM chain c
 WHERE c.state = 'LEASED' AND c.before = 'RETRIED' AND c.created_at < (c.said_before ->> 'due_at')::timestamptz
   AND NOT EXISTS (SELECT FROM webhook_deliveries d JOIN webhook_subscriptions s ON s.id = d.subscription_id
                    WHERE d.id = c.delivery_id AND s.removed_at <= c.created_at)

-- name: delivery_leases
-- a delivery has a lease exactly while a worker holds it
SELECT c.delivery_id, c.current_state, c.worker_id, c.lease_expires_at
  FROM compared c
 WHERE (c.current_state = ANY (%(leased)s)) <> (c.worker_id IS NOT NULL)
    OR (c.worker_id IS NULL) <> (c.lease_expires_at IS NULL)

-- name: delivery_attempts
-- the attempt count matches the trail
SELECT c.delivery_id, c.attempt_count, c.attempts
  FROM compared c
 WHERE c.attempt_count <> c.attempts

-- name: delivery_budgets
-- no delivery exceeds its attempt limit
SELECT c.delivery_id, c.attempt_count, c.budget_start, c.max_attempts
  FROM compared c
 WHERE c.attempt_count - c.budget_start > c.max_attempts

-- name: delivery_deaths
-- a dead letter's reason matches its trail
SELECT c.delivery_id, c.dead_reason, c.last_reason
  FROM compared c
 WHERE c.current_state = 'DLQ' AND c.dead_reason IS DISTINCT FROM c.last_reason

-- name: delivery_payloads
-- every unfinished delivery has its event and, unless erased, its payload
SELECT c.delivery_id, c.current_state, c.event_id
  FROM compared c
 WHERE c.current_state <> ALL (%(finished)s)
   AND NOT EXISTS (SELECT FROM webhook_payloads p WHERE p.event_id = c.event_id)
   AND NOT EXISTS (SELECT FROM webhook_events e WHERE e.id = c.event_id AND e.erased_at IS NOT NULL)

-- name: list_event_types_in_batch
SELECT DISTINCT e.event_type FROM webhook_events e WHERE {event_ids}

-- name: is_shared_subscriber
-- It takes events, and belongs to no single tenant. The indexes of the patterns have this condition.
(s.tenant <> '*' OR s.removed_at IS NOT NULL OR s.state = 'off') IS NOT TRUE

-- name: verify_events
-- Limit every table to the batch's range of event ids. Otherwise the planner would scan whole tables.
WITH
-- Match subscriptions without calling webhook_recipients, so that a bug in that function would be detected.
without_tenant AS MATERIALIZED (
    SELECT k.event_type, s.id, s.tenant
      FROM unnest(%(types)s::text[]) AS k(event_type)
      JOIN webhook_subscriptions s
        ON {is_shared_subscriber} AND s.event_type_patterns @> ARRAY[replace(k.event_type, '_', '\_')]
    UNION
    SELECT k.event_type, s.id, s.tenant
      FROM webhook_subscriptions s
      JOIN unnest(%(types)s::text[]) AS k(event_type) ON fencepost_takes_type(s.event_type_patterns, k.event_type)
     WHERE {is_shared_subscriber} AND fencepost_has_wildcard(s.event_type_patterns)
),
e AS MATERIALIZED (
    SELECT e.id, e.event_type, e.idempotency_key, e.only_subscription_id, e.tenant, e.created_at
      FROM webhook_events e
     WHERE {event_ids}
),
waiting AS MATERIALIZED (SELECT o.event_id FROM webhook_tenant_outbox o WHERE {event_ids_in_outbox}),
met AS MATERIALIZED (
    SELECT d.event_id, d.subscription_id, d.tenant FROM webhook_deliveries d WHERE {event_ids_of_deliveries}
)
{rules}

-- name: event_met
-- a fanned-out event has a delivery for every matching subscription, unless a filter left it out
-- Skips subscriptions that changed after the event, and event types that were ever private (hidden from some or all
-- tenants): which subscriptions matched at the time is unknown.
SELECT e.id AS event_id, e.subscription_id
  FROM (SELECT e.*, m.id AS subscription_id
          FROM e
          JOIN without_tenant m ON m.event_type = e.event_type AND (e.tenant IS NULL OR m.tenant = '*')
        UNION ALL
        SELECT e.*, s.id
          FROM e
         CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.tenant = e.tenant OFFSET 0) s
         WHERE e.tenant IS NOT NULL AND s.removed_at IS NULL AND e.event_type LIKE ANY ({patterns_in_force})
           AND e.event_type NOT IN (SELECT p.name FROM webhook_once_private_types p)) e
 WHERE e.only_subscription_id IS NULL
   AND (SELECT greatest(s.updated_at, s.tenant_since) FROM webhook_subscriptions s WHERE s.id = e.subscription_id)
       <= e.created_at - %(grace)s::interval
   AND NOT EXISTS (SELECT FROM met d WHERE d.event_id = e.id AND d.subscription_id = e.subscription_id)
   AND NOT EXISTS (SELECT FROM waiting o WHERE o.event_id = e.id)
   AND (SELECT true FROM webhook_filtered f WHERE f.event_id = e.id AND f.subscription_id = e.subscription_id) IS NULL

-- name: event_tenants
-- no delivery crosses from one tenant to another
-- A subscription that was assigned to a tenant after its creation keeps its earlier deliveries,
-- which belong to no tenant.
SELECT e.id AS event_id, d.subscription_id, e.tenant AS of_event, s.tenant AS of_subscription, d.tenant AS of_delivery
  FROM e
  JOIN met d ON d.event_id = e.id
 CROSS JOIN LATERAL (
       SELECT s.tenant, s.tenant_since FROM webhook_subscriptions s WHERE s.id = d.subscription_id OFFSET 0) s
 WHERE CASE WHEN s.tenant = '*' OR e.tenant IS NULL AND e.created_at <= s.tenant_since + %(grace)s::interval
            THEN d.tenant IS NOT NULL
            ELSE s.tenant IS DISTINCT FROM e.tenant OR d.tenant IS DISTINCT FROM e.tenant END

-- name: event_once
-- an event has at most one delivery per subscription
SELECT d.event_id, d.subscription_id, count(*)
  FROM met d
 GROUP BY d.event_id, d.subscription_id HAVING count(*) > 1

-- name: event_keys
-- an idempotency key points to its event
SELECT e.id AS event_id, k.event_id AS leads_to
  FROM e
  LEFT JOIN LATERAL (
       SELECT k.event_id FROM webhook_idempotency_keys k WHERE k.key = e.idempotency_key AND k.tenant = coalesce(e.tenant, '')
       OFFSET 0) k ON true
 WHERE e.idempotency_key IS NOT NULL AND k.event_id IS DISTINCT FROM e.id

-- name: whole_stopped
-- a stopped worker holds no leases
SELECT d.id AS delivery_id, d.worker_id, d.lease_expires_at
  FROM webhook_deliveries d
  JOIN webhook_workers w ON w.worker_id = d.worker_id
 WHERE d.worker_id IS NOT NULL AND w.state = 'stopped'

-- name: whole_limits
-- no subscription has more in flight than its limit or its order allows
-- Deliveries that were leased before the subscription's last change may exceed its current limit.
-- Tests are outside the order.
SELECT d.subscription_id, count(*) AS in_flight,
       least({max_in_flight_in_force},
             CASE WHEN s.ordered THEN 1 + count(*) FILTER (WHERE fencepost_is_test(d.event_type)) END) AS allowed
  FROM webhook_deliveries d
  JOIN webhook_subscriptions s ON s.id = d.subscription_id
 WHERE d.worker_id IS NOT NULL AND s.removed_at IS NULL AND (s.ordered OR {max_in_flight_in_force} IS NOT NULL)
 GROUP BY d.subscription_id, s.id
HAVING count(*) > least({max_in_flight_in_force},
                        CASE WHEN s.ordered THEN 1 + count(*) FILTER (WHERE fencepost_is_test(d.event_type)) END)
   AND min(d.updated_at) >= s.updated_at + %(grace)s::interval

-- name: whole_refused
-- no recently refused stale write appears in a trail
SELECT f.delivery_id, f.worker_id, f.fencing_token, f.would_write, a.seq, a.state
  FROM (SELECT * FROM webhook_fenced_writes f ORDER BY f.id DESC LIMIT %(newest)s) f
 CROSS JOIN LATERAL (
       SELECT a.seq, a.state
         FROM webhook_delivery_attempts a
        WHERE a.delivery_id = f.delivery_id AND a.worker_id = f.worker_id AND a.fencing_token = f.fencing_token
          AND a.state IN ('DELIVERED', 'FAILED', 'RELEASED')
          -- A failover that loses commits can issue the same fencing token again,
          -- for a new lease. Its claim may begin before the old write is fenced, but not its attempt.
          AND NOT EXISTS (SELECT FROM webhook_delivery_attempts l
                           WHERE l.delivery_id = f.delivery_id AND l.fencing_token = f.fencing_token
                             AND l.state IN ('LEASED', 'ATTEMPTED') AND l.created_at > f.noted_at)
        LIMIT 1) a

-- name: whole_outbox
-- every outbox row has its event and payload
SELECT o.id AS outbox_id, o.event_id
  FROM (SELECT * FROM webhook_tenant_outbox o ORDER BY o.id LIMIT %(newest)s) o
  LEFT JOIN LATERAL (SELECT e.id FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e ON true
  LEFT JOIN LATERAL (SELECT p.event_id FROM webhook_payloads p WHERE p.event_id = o.event_id OFFSET 0) p ON true
 WHERE e.id IS NULL OR (o.payload IS NULL AND p.event_id IS NULL)

-- name: whole_sums
-- the counts of bulk replays and discards add up
SELECT r.id AS replay_id, r.eligible, r.requeued, r.skipped, p.requeued AS of_its_parts
  FROM webhook_replays r
  JOIN (SELECT p.replay_id, sum(p.requeued) AS requeued FROM webhook_replay_parts p GROUP BY p.replay_id) p
    ON p.replay_id = r.id
 WHERE r.requeued <> p.requeued OR (r.state = 'DONE' AND r.requeued + r.skipped <> r.eligible)
UNION ALL
SELECT r.id, r.eligible, r.discarded, r.skipped, NULL
  FROM webhook_discards r
 WHERE r.state = 'DONE' AND r.discarded + r.skipped <> r.eligible

-- name: list_next_ids
SELECT d.id FROM {table} d WHERE d.id > %(after)s ORDER BY d.id LIMIT %(maximum)s

-- name: sample_ids
SELECT d.id FROM {table} d TABLESAMPLE SYSTEM (%(percent)s) ORDER BY d.id

-- name: estimate_row_count
-- The planner's estimate is good enough, and counting would read the whole table.
EXPLAIN (FORMAT JSON) SELECT FROM {table} d

-- name: estimate_row_count_after_id
EXPLAIN (FORMAT JSON) SELECT FROM {table} d WHERE d.id > {after}

-- name: list_older_changed_deliveries
-- Find the older deliveries that changed recently.
-- The trail's time index is used, so the age of the deliveries does not matter.
SELECT DISTINCT a.delivery_id AS id
  FROM webhook_delivery_attempts a
 WHERE a.created_at >= %(since)s AND a.delivery_id <= %(after)s
 ORDER BY a.delivery_id
