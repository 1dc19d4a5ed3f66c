-- The state of a fleet's nodes. Each statement is cheap, and open to workers and dashboards.

-- name: read_status
SELECT (SELECT version_num FROM fencepost_schema_version) AS revision,
       (SELECT count(*) FROM webhook_workers w
         WHERE {is_worker_alive}) AS workers,
       (SELECT count(*) FROM webhook_residents r JOIN webhook_tenants t ON t.id = r.tenant
         WHERE r.state IN ('here', 'leaving') AND t.removed_at IS NULL) AS tenants,
       (SELECT greatest(0, extract(epoch FROM fencepost_now() - n.marked_at))::float8
          FROM webhook_nodes n JOIN webhook_this_node me ON me.name <> n.name WHERE n.is_owner) AS mark_age,
       (SELECT count(*) FROM webhook_reports) AS reports,
       (SELECT count(*) FROM webhook_residents WHERE state IN ('arriving', 'leaving')) AS moves,
       (SELECT extract(epoch FROM fencepost_now() - min(told_at))::float8 FROM webhook_holds
         WHERE kind IN ('events', 'subscription', 'tenant')) AS embargo_age

-- name: read_resident_tenants
SELECT tenant, state FROM webhook_residents ORDER BY tenant

-- name: read_replication_slots
SELECT CASE WHEN r.slot_name IS NULL THEN 'missing'
            WHEN r.wal_status = 'lost' THEN 'lost'
            WHEN r.active THEN 'active'
            ELSE 'inactive' END AS state,
       coalesce(pg_wal_lsn_diff(CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() END, r.restart_lsn),
                0)::bigint AS wal_bytes,
       r.safe_wal_size AS spare_bytes
  FROM unnest(%(slots)s::text[]) WITH ORDINALITY AS s(name, place)
  LEFT JOIN pg_replication_slots r ON r.slot_name = s.name
 ORDER BY s.place
