-- From the outbox to deliveries. Notifications only reduce latency; worker/fanout.py explains the protocol.
-- An array in a subquery hides its length from the planner, which then keeps one plan instead of planning every batch.

-- name: fall_asleep
-- Set the time until which this worker sleeps, and only then take a transaction id. The CTE enforces that order.
WITH marked AS MATERIALIZED (
    SELECT setval('webhook_asleep_until', extract(epoch FROM fencepost_now())::bigint + %(seconds)s)
)
SELECT pg_current_xact_id()::text::bigint AS fell_asleep FROM marked;

-- name: stay_asleep
SELECT setval('webhook_asleep_until', extract(epoch FROM fencepost_now())::bigint + %(seconds)s);

-- name: wake_up
SELECT setval('webhook_asleep_until', 0);

-- name: look
-- An idle worker's poll. The outbox and the running transactions are read from the same snapshot.
SELECT EXISTS (
       SELECT FROM webhook_outboxes o
        WHERE o.event_id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out' AND r.retry_at > fencepost_now())
          AND o.id >= (SELECT webhook_first_unheld()) AND {is_not_held}
       ) AS is_waiting,
       (SELECT s.last_value > date_part('epoch', fencepost_now()) FROM webhook_asleep_until s) AS is_marked,
       pg_sequence_last_value('webhook_silent_commits') AS last_silent,
       pg_snapshot_xmin(pg_current_snapshot())::text::bigint AS oldest_running;

-- name: bell
SELECT 'webhook_outbox_' || 'webhook_outbox'::regclass::oid AS name;

-- name: ring
-- A test notification on the producers' channel.
SELECT pg_notify('webhook_outbox_' || 'webhook_outbox'::regclass::oid, 'test');

-- name: routing
-- The columns that decide who gets an event. Keep this list short: each column adds to the start-up time of the statement.
s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since, s.filter, s.removed_at,
s.event_type_patterns, s.tenant_patterns, s.former_types

-- name: takes_kind
-- The pattern '*' never matches Fencepost's own events.
CASE WHEN k.is_ours THEN EXISTS (
          SELECT FROM unnest(s.event_type_patterns) AS p(pattern)
           WHERE p.pattern LIKE 'fencepost.%%' AND k.event_type LIKE p.pattern)
     ELSE k.event_type LIKE ANY (s.event_type_patterns) END

-- name: matches
-- Active and paused subscriptions by event type, for events without a tenant and with one. Each list is made when an
-- event first needs it, so a tenant's events never read the subscriptions that have no tenant. Exact patterns use an
-- index. A tenant's own subscriptions are in neither list: their event_type_patterns are empty.
kinds AS MATERIALIZED (
    SELECT k.event_type, replace(k.event_type, '_', '\_') AS pattern, k.event_type LIKE 'fencepost.%%' AS is_ours,
           bool_or(k.tenant IS NULL) AS lacks_tenant
      FROM unnest((SELECT %(types)s::text[]), (SELECT %(tenants)s::text[])) AS k(event_type, tenant)
     GROUP BY k.event_type
),
without_tenant AS MATERIALIZED (
    SELECT k.event_type, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
           s.filter IS NOT NULL AS has_filter
      FROM kinds k
     CROSS JOIN LATERAL (
           SELECT s.* FROM webhook_subscriptions s
            WHERE s.removed_at IS NULL AND s.event_type_patterns @> ARRAY[k.pattern]) s
     WHERE k.lacks_tenant
    UNION
    SELECT k.event_type, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
           s.filter IS NOT NULL AS has_filter
      FROM webhook_subscriptions s
      JOIN kinds k ON {takes_kind}
     WHERE k.lacks_tenant AND s.removed_at IS NULL AND fencepost_has_wildcard(s.event_type_patterns)
),
with_tenant AS MATERIALIZED (
    SELECT k.event_type, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
           s.filter IS NOT NULL AS has_filter
      FROM (SELECT {routing} FROM webhook_subscriptions s WHERE s.tenant BETWEEN '*' AND '*' OFFSET 0) s
      JOIN kinds k ON {takes_kind}
     WHERE s.removed_at IS NULL
)

-- name: recipients
-- The subscriptions that get event e, by the event types that they had when it was published. A subscription that the event is
-- addressed to gets it whatever its types. No subscription of a tenant gets a type that is closed to it.
SELECT s.id, s.max_attempts, s.ordered, nullif(s.tenant, '*') AS tenant, s.has_filter
  FROM (SELECT m.id, m.created_at, m.max_attempts, m.ordered, m.tenant, m.tenant_since, m.has_filter
          FROM (SELECT * FROM without_tenant WHERE e.tenant IS NULL UNION ALL SELECT * FROM with_tenant WHERE e.tenant IS NOT NULL) m
         WHERE m.event_type = e.event_type AND e.only_subscription_id IS NULL AND (m.types_since > e.created_at) IS NOT TRUE
        UNION ALL
        SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter IS NOT NULL AS has_filter
          -- A closed range, and no condition on the tenant, so that only the index of changed types looks cheap.
          FROM (SELECT {routing} FROM webhook_subscriptions s
                 WHERE s.types_since > e.created_at AND s.types_since < 'infinity' AND s.tenant_patterns IS NULL OFFSET 0) s
         WHERE e.only_subscription_id IS NULL AND s.removed_at IS NULL AND coalesce(s.tenant, '*') = '*'
           AND fencepost_took_type(s.former_types, e.created_at, e.event_type)
        UNION ALL
        SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter IS NOT NULL AS has_filter
          -- A range and no other condition, so that no statistics make another path look cheaper than the tenant's index.
          FROM (SELECT {routing} FROM webhook_subscriptions s WHERE s.tenant BETWEEN e.tenant AND e.tenant OFFSET 0) s
         WHERE e.tenant IS NOT NULL AND e.only_subscription_id IS NULL
           AND s.removed_at IS NULL
           AND CASE WHEN s.types_since > e.created_at THEN fencepost_took_type(s.former_types, e.created_at, e.event_type)
                    ELSE e.event_type LIKE ANY (s.tenant_patterns) END
        UNION ALL
        SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter IS NOT NULL AS has_filter
          FROM (SELECT {routing} FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id OFFSET 0) s
         WHERE e.only_subscription_id IS NOT NULL AND s.removed_at IS NULL) s
 WHERE s.created_at <= e.created_at
   AND (s.tenant IS NOT DISTINCT FROM e.tenant OR s.tenant = '*')
   AND (e.tenant IS NULL OR s.tenant_since IS NULL OR s.tenant_since <= e.created_at)
   AND CASE WHEN s.tenant <> '*' AND e.event_type = ANY (ARRAY(
            SELECT t.name FROM webhook_event_types t WHERE t.internal OR t.feature IS NOT NULL))
            THEN cardinality(webhook_closed_types(s.tenant, e.event_type)) = 0 ELSE true END

-- name: count_matches
WITH {matches}
SELECT e.event_type, e.tenant, (SELECT count(*) FROM ({recipients}) s) FROM ({pairs}) e;

-- name: pairs
-- Lists of event types and their tenants, which stand in for events when we only ask which subscriptions have a filter.
SELECT *, NULL::uuid AS only_subscription_id, 'infinity'::timestamptz AS created_at
  FROM unnest((SELECT %(types)s::text[]), (SELECT %(tenants)s::text[])) AS k(event_type, tenant)

-- name: list_filters
-- Tenants without a filter cost one index lookup.
WITH {matches}
SELECT e.event_type, e.tenant, s.id, s.tenant, (SELECT f.filter FROM webhook_subscriptions f WHERE f.id = s.id)
  FROM (SELECT * FROM ({pairs}) e
         WHERE (SELECT true FROM webhook_subscriptions f
                 WHERE coalesce(f.tenant, '') = ANY (ARRAY[coalesce(e.tenant, ''), '*'])
                   AND f.filter IS NOT NULL AND f.removed_at IS NULL LIMIT 1) OFFSET 0) e
 CROSS JOIN LATERAL ({recipients}) s
 WHERE s.has_filter;

-- name: read_subjects
SELECT i.id, (SELECT e.created_at FROM webhook_events e WHERE e.id = i.id),
       (SELECT p.sealed FROM webhook_payloads p WHERE p.event_id = i.id AND i.is_read)
  FROM (SELECT unnest(%(ids)s::uuid[]), unnest(%(are_read)s::boolean[]) LIMIT (SELECT NULL::int)) AS i(id, is_read);

-- name: take_fan_out
-- One worker at a time, so that deliveries are created in publishing order.
-- The statements that follow scan small tables and GIN indexes, so prefer_indexes would distort their costs.
SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_fan_out', 0)) AS is_ours,
       set_config('enable_seqscan', NULL, true), set_config('enable_bitmapscan', NULL, true), {give_way};

-- name: waiting
-- The rows of one outbox that are not set aside. Statements add their own order, limit and lock.
-- A large plaintext payload is returned empty here, and read later if its event makes it into the batch.
SELECT o.id, o.event_id, e.payload_bytes AS size,
       CASE WHEN o.payload IS NOT NULL AND e.payload_bytes > %(most_bytes)s::bigint THEN '' ELSE o.payload END AS payload, e.event_type, e.content_type, e.idempotency_key IS NOT NULL AS is_keyed,
       o.event_id IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out') AS was_refused,
       e.tenant, e.only_subscription_id IS NOT NULL AS is_for_one,
       {may_have_refs} AND (SELECT true FROM webhook_references r WHERE r.event_id = o.event_id) IS TRUE AS has_refs,
       e.event_type IN (SELECT t.name FROM webhook_event_types t WHERE t.validation <> 'off') AS is_checked,
       (SELECT true FROM webhook_subscriptions s WHERE s.filter IS NOT NULL AND s.removed_at IS NULL
         ORDER BY coalesce(s.tenant, '') LIMIT 1) IS TRUE AS may_be_filtered
  FROM {outbox} o
 CROSS JOIN LATERAL (SELECT * FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e   -- by key, or all events may be hashed
 WHERE o.event_id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out' AND r.retry_at > fencepost_now())
   AND {is_not_held}

-- name: is_not_held
-- On a node of a fleet, a tenant's events wait for an edit that has not arrived. Alerts go out, since they may be about that.
(NOT (SELECT webhook_held_tenants()) && ARRAY[coalesce({tenant}, ''), '*']
 OR {tenant} IS NULL AND (SELECT starts_with(a.event_type, 'fencepost.') FROM webhook_events a WHERE a.id = o.event_id))

-- name: past_held
-- Start the scan of events without a tenant after those that are held.
o.id >= (SELECT webhook_first_unheld_without_tenant())

-- name: lock_outbox
SELECT * FROM ({in_outbox} AND {past_held} ORDER BY o.id LIMIT %(batch)s FOR UPDATE OF o SKIP LOCKED) o
UNION ALL
SELECT * FROM ({in_tenant_outbox} AND o.id >= (SELECT webhook_first_unheld()) ORDER BY o.id LIMIT %(batch)s FOR UPDATE OF o SKIP LOCKED) o
 ORDER BY id
 LIMIT %(batch)s;

-- name: read_plaintexts
SELECT o.id, o.payload FROM webhook_outbox o WHERE o.id = ANY (%(ids)s::bigint[])
UNION ALL
SELECT o.id, o.payload FROM webhook_tenant_outbox o WHERE o.id = ANY (%(ids)s::bigint[]);

-- name: keeps_one_order
SELECT coalesce(bool_or(s.ordered AND s.removed_at IS NULL), false) FROM webhook_subscriptions s WHERE s.tenant = '*';

-- name: waiting_tenants
-- One index lookup for each tenant, however many events it has.
WITH RECURSIVE found AS (
    SELECT %(after)s::text COLLATE "C" AS tenant, 0 AS n
    UNION ALL
    SELECT o.tenant, f.n + 1
      FROM found f
     CROSS JOIN LATERAL (SELECT o.tenant FROM webhook_tenant_outbox o WHERE o.tenant > f.tenant ORDER BY o.tenant LIMIT 1) o
     WHERE f.n < %(most)s
)
SELECT f.tenant FROM found f WHERE f.n > 0 ORDER BY f.n;

-- name: lock_turns
-- The oldest events of each tenant, and the oldest without one. The range keeps the planner off the primary key, and a
-- limit that it cannot see keeps it from sorting all of a tenant's events.
SELECT * FROM (
    SELECT o.*
      FROM unnest(%(tenants)s::text[]) AS t(tenant)
     CROSS JOIN LATERAL (
           {in_tenant_outbox} AND o.tenant BETWEEN t.tenant AND t.tenant
            ORDER BY o.tenant, o.id LIMIT (SELECT %(each)s) FOR UPDATE OF o SKIP LOCKED) o
     WHERE t.tenant <> ALL ((SELECT webhook_held_tenants())::text[])
    UNION ALL
    (SELECT * FROM ({in_outbox} AND {past_held} ORDER BY o.id LIMIT %(each)s FOR UPDATE OF o SKIP LOCKED) o
     UNION ALL
     SELECT * FROM ({in_tenant_outbox} AND o.tenant IS NULL AND {past_held}
                     ORDER BY o.tenant, o.id LIMIT %(each)s FOR UPDATE OF o SKIP LOCKED) o
      ORDER BY id LIMIT %(each)s)
    OFFSET 0) o
 WHERE o.id <> ALL (%(locked)s::bigint[]);

-- name: fan_out
-- Atomically replaces each outbox row with its payload, deliveries and first trail rows.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
-- No join with the arrays: an outbox is often analysed while empty, and a join would then read all of it.
from_outbox AS (
    DELETE FROM webhook_outbox o WHERE o.id = ANY ((SELECT %(outbox_ids)s)::bigint[])
    RETURNING o.id, o.event_id, o.created_at
),
from_tenant_outbox AS (
    DELETE FROM webhook_tenant_outbox o WHERE o.id = ANY ((SELECT %(outbox_ids)s)::bigint[])
    RETURNING o.id, o.event_id, o.created_at
),
gone AS MATERIALIZED (
    SELECT o.*, (%(key_ids)s::text[])[n] AS key_id, (%(sealed)b::bytea[])[n] AS sealed, (%(macs)b::bytea[])[n] AS mac
      FROM (SELECT * FROM from_outbox UNION ALL SELECT * FROM from_tenant_outbox) o
     CROSS JOIN array_position(%(outbox_ids)s::bigint[], o.id) AS n
),
{matches},
filtered AS MATERIALIZED (
    SELECT * FROM unnest((SELECT %(filtered_events)s::uuid[]), (SELECT %(filtered_subscriptions)s::uuid[]),
                         (SELECT %(conditions)s::text[])) AS f(event_id, subscription_id, condition)
),
noted AS (INSERT INTO webhook_filtered (event_id, subscription_id, condition) SELECT * FROM filtered),
sealed AS (
    INSERT INTO webhook_payloads (event_id, key_id, sealed)
    SELECT g.event_id, g.key_id, g.sealed FROM gone g WHERE g.sealed IS NOT NULL
),
marked AS (
    UPDATE webhook_events e SET sealed_by = 'fan-out' FROM gone g WHERE e.id = g.event_id AND g.sealed IS NOT NULL
),
-- The MAC lets a later publish detect a different payload under the same idempotency key.
keyed AS (
    UPDATE webhook_idempotency_keys k SET mac = g.mac
      FROM gone g
      JOIN webhook_events e ON e.id = g.event_id
     WHERE g.mac IS NOT NULL AND k.key = e.idempotency_key AND k.event_id = g.event_id AND k.mac IS NULL
),
keyed_for_tenant AS (
    UPDATE webhook_tenant_idempotency_keys k SET mac = g.mac
      FROM gone g
      JOIN webhook_events e ON e.id = g.event_id
     WHERE g.mac IS NOT NULL AND k.key = e.idempotency_key AND k.tenant = e.tenant AND k.event_id = g.event_id AND k.mac IS NULL
),
matched AS MATERIALIZED (
    SELECT fencepost_uuid7(t.now) AS id, e.id AS event_id, e.event_type, e.node, e.content_type, s.id AS subscription_id,
           s.max_attempts, s.ordered, g.id AS position, g.created_at AS received_at, coalesce(g.key_id, p.key_id) AS key_id,
           CASE WHEN g.sealed IS NULL THEN 'producer' ELSE 'fan-out' END AS sealed_by, s.tenant
      FROM gone g
     CROSS JOIN t
      -- Look rows up by key. With many subscriptions the whole plan is estimated so costly that the planner would not avoid a bad
      -- join here.
     CROSS JOIN LATERAL (SELECT * FROM webhook_events e WHERE e.id = g.event_id OFFSET 0) e
      LEFT JOIN LATERAL (SELECT p.key_id FROM webhook_payloads p WHERE p.event_id = e.id OFFSET 0) p ON true
     CROSS JOIN LATERAL ({recipients}) s
     WHERE NOT s.has_filter OR (e.id, s.id) NOT IN (SELECT event_id, subscription_id FROM filtered)
),
made AS (
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, max_attempts, next_attempt_at, position,
            is_ordered, tenant, created_at, updated_at)
    SELECT m.id, m.event_id, m.subscription_id, m.event_type, 'ENCRYPTED', 2, m.max_attempts, t.now, m.position,
           m.ordered, m.tenant, t.now, t.now
      FROM matched m CROSS JOIN t
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
    SELECT m.id, 1, 'RECEIVED', m.node, 0, jsonb_build_object('node', m.node), m.received_at FROM matched m
    UNION ALL
    SELECT m.id, 2, 'ENCRYPTED', %(worker_id)s, 0,
           jsonb_build_object('key_id', m.key_id, 'sealed_by', m.sealed_by), t.now
      FROM matched m CROSS JOIN t
)
SELECT (SELECT count(*) FROM gone) AS events, (SELECT count(*) FROM matched) AS deliveries;

-- name: fan_out_and_lease
SELECT pg_sequence_last_value('webhook_silent_commits'), * FROM webhook_fan_out_and_lease(
    %(worker_id)s, %(lease)s, %(most_events)s, %(most_deliveries)s, CASE WHEN {is_our_environment} THEN %(slots)s ELSE 0 END,
    %(room)s, %(subscriptions)s, %(rooms)s, %(tenant_room)s, %(tenants)s, %(tenant_rooms)s);
