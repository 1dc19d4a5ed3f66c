-- Moving a tenant between nodes, as the owner of the tables. moves.py explains the steps.

-- name: configure_move_transaction
-- Commit synchronously, because the other node acts on each commit.
-- Forbid sequential scans, because a move fills and empties tables faster than they are analysed.
SELECT set_config(name, setting, true)
  FROM (VALUES ('fencepost.moving', 'on'), ('statement_timeout', '0'), ('idle_in_transaction_session_timeout', '60s'),
               ('synchronous_commit', replace(current_setting('synchronous_commit'), 'off', 'on')),
               ('enable_seqscan', 'off'), ('plan_cache_mode', 'force_custom_plan'), ('lock_timeout', %(patience)s),
               ('citus.enable_ddl_propagation', 'off')) AS s(name, setting)

-- name: try_lock_move
SELECT pg_try_advisory_xact_lock('webhook_moves'::regclass::oid::integer, hashtext(%(tenant)s))

-- name: set_move_lock_timeouts
-- Set timeouts that release the move's lock if the process that runs the move freezes or its machine dies.
-- Because this statement has no parameters, it also releases the transaction's snapshot.
SET LOCAL idle_in_transaction_session_timeout = '5min';
SET LOCAL tcp_keepalives_idle = 10; SET LOCAL tcp_keepalives_interval = 5; SET LOCAL tcp_keepalives_count = 3

-- name: has_unfinished_move
SELECT EXISTS (SELECT FROM webhook_moves)
       OR EXISTS (SELECT FROM webhook_residents WHERE state IN ('arriving', 'leaving'))

-- name: list_unfinished_moves
SELECT m.tenant, m.source, m.target, m.started_at,
       EXISTS (SELECT FROM pg_locks l
                WHERE l.locktype = 'advisory' AND l.classid = 'webhook_moves'::regclass
                  AND l.objid = hashtext(m.tenant)::oid
                  AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())) AS is_running
  FROM webhook_moves m
 WHERE m.tenant = coalesce(%(tenant)s, m.tenant)
 ORDER BY m.tenant

-- name: register_tenant
INSERT INTO webhook_tenants (id) VALUES (%(tenant)s) ON CONFLICT DO NOTHING

-- name: record_move
INSERT INTO webhook_moves (tenant, source, target) VALUES (%(tenant)s, %(source)s, %(target)s)
    ON CONFLICT (tenant) DO UPDATE SET source = excluded.source, target = excluded.target

-- name: delete_move
DELETE FROM webhook_moves WHERE tenant = %(tenant)s

-- name: set_tenant_home_node
UPDATE webhook_tenants t
   SET node = (SELECT n.name FROM webhook_nodes n WHERE n.name = %(target)s AND NOT n.is_owner),
       former_nodes = array_remove(array_remove(t.former_nodes, %(target)s), %(source)s) || %(source)s::text
 WHERE t.id = %(tenant)s

-- name: read_revision
SELECT version_num FROM fencepost_schema_version

-- name: find_obstacle_to_move
SELECT what FROM (VALUES
       ('workers have not yet found all that its removal must erase',
        EXISTS (SELECT FROM webhook_removals r JOIN webhook_tenants t ON t.id = r.tenant
                 WHERE r.tenant = %(tenant)s AND r.last_id IS NOT NULL AND t.removed_at IS NULL)),
       -- Deliveries from before the subscription had a tenant cannot move, because their events have no tenant.
       -- Newer events on the tenant's new node would overtake them.
       ('a subscription has unfinished deliveries from before it was given to the tenant',
        EXISTS (SELECT FROM webhook_subscriptions s JOIN webhook_deliveries d ON d.subscription_id = s.id
                 WHERE s.tenant = %(tenant)s AND s.tenant_since IS NOT NULL AND s.removed_at IS NULL
                   AND d.tenant IS NULL AND d.next_attempt_at IS NOT NULL))) AS obstacles(what, is_there)
 WHERE is_there

-- name: find_transaction_older_than_residency
-- Find a transaction that is older than the tenant's row in webhook_residents,
-- and so may publish without locking that row.
-- Autovacuum, which has no user, does not count.
SELECT coalesce(o.name, 'unknown')
  FROM webhook_residents r
  JOIN (SELECT 'process ' || a.pid, greatest(age(a.backend_xmin), age(a.backend_xid)) FROM pg_stat_activity a
         WHERE a.datname = current_database() AND a.usesysid IS NOT NULL AND a.pid <> pg_backend_pid()
        UNION ALL
        SELECT 'prepared as ' || p.gid, age(p.transaction) FROM pg_prepared_xacts p
         WHERE p.database = current_database()) AS o(name, age) ON o.age >= age(r.xmin)
 WHERE r.tenant = %(tenant)s AND r.peer IS NULL AND age(r.xmin) >= 0
 LIMIT 1

-- name: read_residency_state
-- Lock the row to read it, in case a move was just killed and its last commit is still in progress.
SELECT state FROM webhook_residents WHERE tenant = %(tenant)s FOR NO KEY UPDATE

-- name: set_residency_state
INSERT INTO webhook_residents (tenant, state, peer)
VALUES (%(tenant)s, %(state)s,
        CASE (SELECT name FROM webhook_this_node) WHEN %(source)s THEN %(target)s ELSE %(source)s END)
    ON CONFLICT (tenant) DO UPDATE SET state = excluded.state, peer = excluded.peer

-- name: wait_for_producers
-- Wait for producers' open transactions, which lock the tenant's row in webhook_residents FOR KEY SHARE.
-- Updating the row under this lock also fails the producers whose older snapshot still shows the tenant on this node.
SELECT FROM webhook_residents WHERE tenant = %(tenant)s FOR UPDATE

-- name: stop_sending
-- Delete the tenant's rate limit state, since claims skip a tenant that has none.
-- So two nodes never apply its limits or order concurrently.
-- The fan-out still leases the new deliveries that have neither, which is harmless.
DELETE FROM webhook_tenant_flows WHERE tenant = %(tenant)s

-- name: start_sending
-- Start with empty rate limit buckets, because the other node may just have sent a full burst.
WITH started AS (
    INSERT INTO webhook_tenant_flows (tenant, tokens) VALUES (%(tenant)s, 0) ON CONFLICT DO NOTHING RETURNING tenant
)
UPDATE webhook_flows f SET tokens = 0, refilled_at = fencepost_now()
  FROM started t JOIN webhook_subscriptions s ON s.tenant = t.tenant
 WHERE f.subscription_id = s.id

-- name: read_oldest_running_transaction_id
SELECT xid(pg_snapshot_xmin(pg_current_snapshot()))::text

-- name: read_idempotency_keys
SELECT json_agg(k)::text, max(k.event_id::text COLLATE "C"), count(*) = 10000
  FROM (SELECT * FROM webhook_tenant_idempotency_keys k
         WHERE k.tenant = %(tenant)s AND k.event_id > %(after)s::uuid ORDER BY k.event_id LIMIT 10000) k

-- name: read_new_idempotency_keys
SELECT json_agg(k)::text FROM webhook_tenant_idempotency_keys k
 WHERE k.tenant = %(tenant)s AND age(k.xmin) BETWEEN 0 AND age(%(horizon)s::xid)

-- name: delete_orphaned_idempotency_keys
-- Delete the idempotency keys that were copied to this node,
-- but whose events stayed on the other node or expired there.
DELETE FROM webhook_tenant_idempotency_keys k
 WHERE k.tenant = %(tenant)s AND (SELECT true FROM webhook_events e WHERE e.id = k.event_id) IS NULL

-- name: read_outbox_sequence
SELECT last_value FROM webhook_outbox_id_seq

-- name: take_advisory_lock
SELECT pg_advisory_xact_lock(hashtextextended(%(lock)s, 0))

-- name: advance_outbox_sequence
-- Advance the outbox sequence past that of the tenant's old node.
-- A delivery's position in the sending order comes from this sequence,
-- and new deliveries must sort after the moved ones, which keep their positions.
-- The extra million covers producers that draw ids between the WHERE test and setval.
SELECT setval('webhook_outbox_id_seq', %(position)s + 1000000) FROM webhook_outbox_id_seq
 WHERE last_value <= %(position)s

-- name: renumber_outbox
-- Moved outbox rows arrive with negated ids. Give them new ids from this node's sequence, in their original order.
WITH new AS MATERIALIZED (
    SELECT o.id AS was, nextval('webhook_outbox_id_seq') AS id
      FROM (SELECT id FROM webhook_tenant_outbox WHERE tenant = %(tenant)s AND id < 0 ORDER BY id DESC) o
)
UPDATE webhook_tenant_outbox o SET id = new.id FROM new WHERE o.id = new.was

-- name: read_subscription_arrival_times
-- Read when each subscription was replicated to this node.
-- missed_at is the time of the tenant's newest event from before the subscription's latest edit arrived.
SELECT coalesce(json_agg(s), '[]')::text
  FROM (SELECT s.id, s.config_version, s.created_at, s.tenant_since, s.updated_at,
               (SELECT e.created_at FROM webhook_events e
                 WHERE e.tenant = %(tenant)s AND e.id < fencepost_uuid7_floor(s.updated_at)
                 ORDER BY e.id DESC LIMIT 1) AS missed_at
          FROM webhook_subscriptions s WHERE s.tenant IN (%(tenant)s, '*')) s

-- name: arrival_times_table
json_to_recordset(%(arrivals)s::json)
    AS a(id uuid, config_version integer, created_at timestamptz, tenant_since timestamptz, updated_at timestamptz,
         missed_at timestamptz)

-- name: are_subscriptions_replicated
SELECT NOT EXISTS (SELECT FROM {arrival_times_table}
                    WHERE (SELECT s.config_version >= a.config_version FROM webhook_subscriptions s
                            WHERE s.id = a.id) IS NOT TRUE)

-- name: align_subscription_arrival_times
-- A subscription is replicated to each node at a different time.
-- Keep the earlier of the two nodes' created_at, so that the fan-out does not skip the moved events.
-- If the tenant's old node got the latest edit later, and had events in between, take its updated_at,
-- so that fencepost verify expects no delivery that the old node never made.
UPDATE webhook_subscriptions s
   SET created_at = least(s.created_at, a.created_at), tenant_since = least(s.tenant_since, a.tenant_since),
       updated_at = CASE WHEN a.missed_at >= s.updated_at + %(grace)s THEN a.updated_at ELSE s.updated_at END
  FROM {arrival_times_table}
 WHERE s.id = a.id
   AND (a.created_at < s.created_at OR a.tenant_since < s.tenant_since OR a.missed_at >= s.updated_at + %(grace)s)

-- name: tenant_subscriptions_condition
subscription_id IN (SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = %(tenant)s)

-- name: tenant_incidents_condition
incident_id IN (SELECT i.id FROM webhook_incidents i JOIN webhook_subscriptions s ON s.id = i.subscription_id
                 WHERE s.tenant = %(tenant)s)

-- name: read_tenant_rows
SELECT json_agg(r)::text FROM {table} r WHERE {rows}

-- name: delete_tenant_rows
DELETE FROM {table} WHERE {rows}

-- name: list_column_names
SELECT attname::text FROM pg_attribute
 WHERE attrelid = %(table)s::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = '' AND attidentity = ''
 ORDER BY attnum

-- name: insert_moved_rows
INSERT INTO {table} AS old ({columns})
SELECT {values} FROM json_populate_recordset(NULL::{table}, %(content)s::json) r {ending}

-- name: lock_outbox
-- Lock the tenant's outbox rows, which waits for a fan-out that is in progress.
SELECT FROM webhook_tenant_outbox WHERE tenant = %(tenant)s FOR UPDATE

-- name: list_events_to_move_first
-- List the events that a newer one could overtake on the tenant's new node:
-- those in the outbox, and those that an ordered subscription to all tenants still has to get.
SELECT o.event_id FROM webhook_tenant_outbox o WHERE o.tenant = %(tenant)s
UNION
SELECT d.event_id
  FROM webhook_subscriptions s
  JOIN webhook_deliveries d ON d.subscription_id = s.id AND d.is_ordered AND d.next_attempt_at IS NOT NULL
                           AND NOT fencepost_is_test(d.event_type)
 WHERE s.tenant = '*' AND s.ordered AND s.removed_at IS NULL
   AND (SELECT e.tenant FROM webhook_events e WHERE e.id = d.event_id) = %(tenant)s

-- name: list_pending_deliveries
(SELECT d.id, d.event_id FROM webhook_deliveries d
  WHERE d.tenant = %(tenant)s AND d.id > %(after)s AND {is_waiting_tenant_delivery}
  ORDER BY d.id LIMIT %(maximum)s)
UNION ALL
SELECT d.id, d.event_id FROM webhook_deliveries d
 WHERE d.tenant = %(tenant)s AND d.worker_id IS NOT NULL AND d.id > %(after)s
 ORDER BY id LIMIT %(maximum)s

-- name: list_remaining_events
SELECT e.id, e.id FROM webhook_events e
 -- A range keeps the planner off the primary key.
 WHERE (e.tenant, e.id) > (%(tenant)s, %(after)s) AND e.tenant <= %(tenant)s
 ORDER BY e.tenant, e.id LIMIT %(maximum)s

-- name: split_into_batches
-- Split the events into batches (parcels) of at most a few megabytes each.
SELECT array_agg(e.id)
  FROM (SELECT e.id,
               sum(1 + e.payload_bytes / 4096 + (SELECT count(*) FROM webhook_deliveries d WHERE d.event_id = e.id))
               OVER (ORDER BY e.id) AS weight
          FROM webhook_events e WHERE e.id = ANY (%(events)s)) e
 GROUP BY div(e.weight, 2000) ORDER BY div(e.weight, 2000)

-- name: lock_events_and_deliveries
-- FOR UPDATE would lock a delivery that a worker claims during this statement,
-- even if the WHERE clause then rejects it.
-- So the deliveries are chosen first and locked second,
-- and the last column says whether a worker now holds one of them.
WITH
e AS MATERIALIZED (SELECT e.id FROM webhook_events e WHERE e.id = ANY (%(events)s) FOR UPDATE SKIP LOCKED),
d AS MATERIALIZED (
    SELECT d.id, d.worker_id FROM webhook_deliveries d
     WHERE d.id = ANY (ARRAY(SELECT f.id FROM webhook_deliveries f
                              WHERE f.event_id = ANY (ARRAY(SELECT id FROM e)) AND coalesce(f.worker_id, '') = ''))
       FOR UPDATE SKIP LOCKED
)
SELECT ARRAY(SELECT true FROM webhook_references r WHERE r.event_id = ANY (ARRAY(SELECT id FROM e)) FOR UPDATE),
       ARRAY(SELECT id FROM e)::text, ARRAY(SELECT id FROM d)::text,
       EXISTS (SELECT FROM d WHERE d.worker_id IS NOT NULL)

-- name: list_movable_events
-- List the events that can move now:
-- all their deliveries are locked by this transaction, and counted in this node's statistics.
WITH
p AS MATERIALIZED (SELECT upto, pending FROM webhook_rollup_progress),
d AS MATERIALIZED (SELECT d.id, d.event_id FROM webhook_deliveries d WHERE d.event_id = ANY (%(events)s::uuid[])),
busy AS MATERIALIZED (
    (SELECT id FROM d EXCEPT SELECT unnest(%(deliveries)s::uuid[]))
    UNION
    SELECT w.delivery_id
      FROM (SELECT delivery_id, written_in FROM webhook_delivery_attempts
             WHERE delivery_id = ANY (%(deliveries)s::uuid[])
            UNION ALL
            SELECT delivery_id, written_in FROM webhook_fenced_writes WHERE delivery_id = ANY (%(deliveries)s::uuid[])
            OFFSET 0) w
     WHERE w.written_in >= (SELECT upto FROM p) OR w.written_in = ANY ((SELECT pending FROM p)::bigint[])
),
ready AS MATERIALIZED (
    SELECT unnest(%(events)s::uuid[]) AS id
    EXCEPT
    SELECT d.event_id FROM d WHERE (d.id IN (SELECT id FROM busy)) IS TRUE
)
SELECT (SELECT count(*) FROM ready), ARRAY(SELECT id FROM ready)::text,
       ARRAY(SELECT d.id FROM d WHERE (d.event_id IN (SELECT id FROM ready)) IS TRUE)::text

-- name: record_departing_deliveries
-- Record the unfinished deliveries that leave this node, and add them to the count passed_on of their bulk replay.
-- The replay stays on this node, and would otherwise wait for their outcomes forever.
WITH
d AS MATERIALIZED (
    SELECT d.id, d.seq, d.replay_id FROM webhook_deliveries d
     WHERE d.id = ANY (%(deliveries)s::uuid[]) AND d.current_state NOT IN ('DELIVERED', 'DLQ')
),
passed_on AS (
    INSERT INTO webhook_replay_outcomes (replay_id, delivery_id, delivered, failed, passed_on)
    SELECT d.replay_id, d.id, 0, 0, 1 FROM d WHERE d.replay_id IS NOT NULL
)
INSERT INTO webhook_departures (delivery_id, seq) SELECT id, seq FROM d ON CONFLICT DO NOTHING

-- name: delete_stale_departures
DELETE FROM webhook_departures m
 WHERE (SELECT true FROM webhook_delivery_attempts a WHERE a.delivery_id = m.delivery_id AND a.seq = m.seq) IS NULL

-- name: stage_deleted_rows
WITH r AS ({rows} RETURNING *)
INSERT INTO webhook_parcels (tenant, id, relation, columns, content)
SELECT %(tenant)s, %(parcel)s, %(table)s, %(columns)s, json_agg(r) FROM r HAVING count(*) > 0

-- name: stage_copied_rows
INSERT INTO webhook_parcels (tenant, id, relation, columns, content)
SELECT %(tenant)s, %(parcel)s, %(table)s, %(columns)s, json_agg(r) FROM {table} r WHERE {rows} HAVING count(*) > 0

-- name: list_staged_batches
SELECT DISTINCT id FROM webhook_parcels WHERE tenant = %(tenant)s

-- name: read_staged_batch
SELECT relation, columns, content FROM webhook_parcels WHERE tenant = %(tenant)s AND id = %(parcel)s

-- name: record_batch_receipt
INSERT INTO webhook_receipts (tenant, id) VALUES (%(tenant)s, %(parcel)s) ON CONFLICT DO NOTHING

-- name: delete_staged_batches
DELETE FROM webhook_parcels WHERE tenant = %(tenant)s AND id = ANY (%(parcels)s)

-- name: delete_batch_receipts
DELETE FROM webhook_receipts WHERE tenant = %(tenant)s

-- name: block_trail_retention
-- Block retention, which would delete the moved trails as orphans until this transaction commits their deliveries.
SELECT pg_advisory_xact_lock_shared(hashtextextended('webhook_expire_trail', 0))

-- name: mark_moved_deliveries_ordered
-- Mark the moved deliveries as ordered if their subscription became ordered while they were between nodes.
UPDATE webhook_deliveries d SET is_ordered = true
  FROM webhook_subscriptions s
 WHERE s.tenant IN (%(tenant)s, '*') AND s.ordered
   AND d.subscription_id = s.id AND {is_waiting} AND NOT d.is_ordered

-- name: restart_erasure_if_removed
-- If the tenant was removed during the move, restart the scan for its events to erase.
-- This is an upsert, because a node that joined after an earlier removal has no row for it.
WITH removed AS (
    UPDATE webhook_tenants SET erased_at = NULL WHERE id = %(tenant)s AND removed_at IS NOT NULL RETURNING id
)
INSERT INTO webhook_removals AS r (tenant, last_id, ends_at)
SELECT id, '00000000-0000-0000-0000-000000000000'::uuid, NULL::bigint FROM removed
UNION ALL
SELECT %(tenant)s, NULL, 0
 WHERE NOT EXISTS (SELECT FROM removed) AND EXISTS (SELECT FROM webhook_erasures WHERE tenant = %(tenant)s)
    ON CONFLICT (tenant) DO UPDATE SET last_id = coalesce(excluded.last_id, r.last_id)
