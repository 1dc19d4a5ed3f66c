-- Finds new trail rows by transaction id, as statistics/rollups.py does, but without writing anything.

-- name: force_index_scans
-- Disable sequential scans, so that the planner uses the index on written_in even if the statistics are stale.
SELECT set_config(name, 'off', true) FROM unnest('{enable_seqscan, jit}'::text[]) AS name

-- name: fetch_trail_changes
-- One snapshot yields both the new trail rows and the transaction id at which the next poll starts.
-- The upper bound on written_in excludes rows restored from another cluster,
-- whose transaction ids may lie in the future.
WITH
s AS MATERIALIZED (SELECT fencepost_now() AS now, pg_current_snapshot() AS snapshot),
new AS MATERIALIZED (
    SELECT a.state, a.delivery_id
      FROM webhook_delivery_attempts a
     WHERE (a.written_in >= %(upto)s AND a.written_in < (SELECT pg_snapshot_xmax(s.snapshot)::text::bigint FROM s))
        OR a.written_in = ANY (%(pending)s::bigint[])
     LIMIT %(maximum)s
),
fenced AS NOT MATERIALIZED (
    SELECT f.delivery_id
      FROM webhook_fenced_writes f
     WHERE (f.written_in >= %(upto)s AND f.written_in < (SELECT pg_snapshot_xmax(s.snapshot)::text::bigint FROM s))
        OR f.written_in = ANY (%(pending)s::bigint[])
),
owned AS (
    SELECT (SELECT d.tenant FROM webhook_deliveries d WHERE d.id = n.delivery_id) AS tenant,
           count(*) FILTER (WHERE n.state = 'DLQ') - count(*) FILTER (WHERE n.state = 'DISCARDED') AS died,
           count(*) FILTER (WHERE n.state IN ('REPLAYED', 'DISCARDED')) AS left_queue
      FROM (TABLE new UNION ALL (SELECT NULL, delivery_id FROM fenced LIMIT %(maximum)s)) n
     WHERE %(by_tenant)s
     GROUP BY 1
)
SELECT s.now, pg_snapshot_xmin(s.snapshot)::text::bigint AS mark,
       pg_snapshot_xmax(s.snapshot)::text::bigint AS upto,
       ARRAY(SELECT x::text::bigint FROM pg_snapshot_xip(s.snapshot) AS x) AS pending,
       n.rows, n.died, n.left_queue,
       EXISTS (TABLE fenced) AS fenced,
       (SELECT coalesce(json_object_agg(tenant, ARRAY[died, left_queue]) FILTER (WHERE tenant IS NOT NULL), '{}')
          FROM owned) AS tenants
  FROM s
 CROSS JOIN (SELECT count(*) AS rows,
                    count(*) FILTER (WHERE n.state = 'DLQ') - count(*) FILTER (WHERE n.state = 'DISCARDED') AS died,
                    count(*) FILTER (WHERE n.state IN ('REPLAYED', 'DISCARDED')) AS left_queue
               FROM new n) n
