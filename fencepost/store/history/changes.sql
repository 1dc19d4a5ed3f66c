-- Finds new trail rows by transaction id, as statistics/rollups.py does, but without writing anything.

-- name: written_since(table)
-- The rows of a table that the previous poll could not see.
-- The ORDER BYs make the planner use the index on written_in, even if the statistics are stale.
-- The upper bound excludes rows restored from another cluster, whose transaction ids may lie in the future.
(SELECT r.* FROM {table} r
  WHERE r.written_in >= %(upto)s AND r.written_in < (SELECT s.upto FROM s)
  ORDER BY r.written_in LIMIT %(maximum)s)
UNION ALL
SELECT r.*
  FROM unnest(%(pending)s::bigint[]) AS p(xid)
 CROSS JOIN LATERAL (
       SELECT * FROM {table} r WHERE r.written_in BETWEEN p.xid AND p.xid ORDER BY r.written_in LIMIT %(maximum)s) r
LIMIT %(maximum)s

-- name: first_unread_by(progress)
SELECT a.written_in FROM webhook_delivery_attempts a
 WHERE a.written_in >= (SELECT p.upto FROM {progress} p)
 ORDER BY a.written_in LIMIT 1

-- name: fetch_trail_changes
-- One snapshot yields both the new trail rows and the transaction id at which the next poll starts.
-- An open page runs this all day, so it is the only statement of a poll, and needs no transaction.
WITH
s AS MATERIALIZED (
    SELECT fencepost_now() AS now, snapshot, pg_snapshot_xmax(snapshot)::text::bigint AS upto
      FROM pg_current_snapshot() AS snapshot
),
new AS MATERIALIZED (SELECT a.state, a.delivery_id FROM ({written_since(webhook_delivery_attempts)}) a),
fenced AS MATERIALIZED (SELECT f.delivery_id FROM ({written_since(webhook_fenced_writes)}) f),
owned AS (
    SELECT (SELECT d.tenant FROM webhook_deliveries d WHERE d.id = n.delivery_id) AS tenant,
           count(*) FILTER (WHERE n.state = 'DLQ') - count(*) FILTER (WHERE n.state = 'DISCARDED') AS died,
           count(*) FILTER (WHERE n.state IN ('REPLAYED', 'DISCARDED')) AS left_queue
      FROM (TABLE new UNION ALL SELECT NULL, delivery_id FROM fenced) n
     WHERE %(by_tenant)s
     GROUP BY 1
)
SELECT s.now, pg_snapshot_xmin(s.snapshot)::text::bigint AS mark, s.upto,
       least(s.upto, ({first_unread_by(webhook_rollup_progress)}),
             ({first_unread_by(webhook_incident_progress)})) AS counted_upto,
       concat_ws(' ', (SELECT max(o.id) FROM webhook_operator_actions o),
                 (SELECT e.id FROM webhook_events e ORDER BY e.id DESC LIMIT 1)) AS news,
       ARRAY({valid_sessions}) AS valid_sessions,
       ARRAY(SELECT x::text::bigint FROM pg_snapshot_xip(s.snapshot) AS x) AS pending,
       n.rows, n.died, n.left_queue,
       EXISTS (TABLE fenced) AS fenced,
       (SELECT coalesce(json_object_agg(tenant, ARRAY[died, left_queue]) FILTER (WHERE tenant IS NOT NULL), '{{}}')
          FROM owned) AS tenants
  FROM s
 CROSS JOIN (SELECT count(*) AS rows,
                    count(*) FILTER (WHERE n.state = 'DLQ') - count(*) FILTER (WHERE n.state = 'DISCARDED') AS died,
                    count(*) FILTER (WHERE n.state IN ('REPLAYED', 'DISCARDED')) AS left_queue
               FROM new n) n
