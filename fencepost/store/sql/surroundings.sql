-- What `fencepost doctor` sees around Fencepost: how PostgreSQL is kept, and the way out. Cheap on a database of any size.

-- Names are for a statement that somebody types, whose search_path is not ours.

-- name: other_tables
-- Those of extensions, such as PostGIS, are not the application's.
SELECT format('%I.%I', n.nspname, c.relname)
  FROM pg_class c
  JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = current_schema() AND c.relkind IN ('r', 'p') AND c.relname !~ '^(webhook|fencepost)_'
   AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = c.tableoid AND d.objid = c.oid AND d.deptype = 'e')
 ORDER BY c.relname
 LIMIT 3;

-- name: crowded_tables
-- Autovacuum begins with a hundredth of the deliveries, and a fifth of most others: half is far behind.
SELECT format('%%I.%%I', s.schemaname, s.relname) AS name, s.n_dead_tup AS dead, s.n_live_tup AS live
  FROM pg_stat_user_tables s
 WHERE s.schemaname = current_schema() AND s.relname LIKE 'webhook%%'
   AND s.n_dead_tup > %(most)s + s.n_live_tup / 2
 ORDER BY s.n_dead_tup DESC;

-- name: swollen_indexes
-- An entry of ours has some 60 bytes. What a vacuum empties is used again, and never given back. How many there are
-- is known of a partial index since the last vacuum alone.
SELECT format('%%I.%%I', current_schema(), i.relname) AS name, s.bytes
  FROM pg_index x
  JOIN pg_class i ON i.oid = x.indexrelid
  JOIN pg_class t ON t.oid = x.indrelid
  JOIN pg_am a ON a.oid = i.relam AND a.amname = 'btree'
  JOIN pg_stat_user_tables u ON u.relid = t.oid
 CROSS JOIN LATERAL (SELECT pg_relation_size(i.oid) AS bytes) s
 WHERE t.relnamespace = current_schema()::regnamespace AND t.relname LIKE 'webhook%%' AND i.relkind = 'i'
   AND s.bytes > %(most)s + 5 * 60 * greatest(i.reltuples, CASE WHEN x.indpred IS NULL THEN u.n_live_tup END)
 ORDER BY s.bytes DESC;

-- name: read_replication
-- Who are there is shown to everybody, what they do is not.
SELECT pg_is_in_recovery() AS is_standby,
       current_setting('synchronous_standby_names') AS waits_for,
       (SELECT count(*) FROM pg_stat_replication) AS standbys;

-- name: greedy_slots
SELECT r.slot_name::text AS name, k.bytes
  FROM pg_replication_slots r
 CROSS JOIN LATERAL (SELECT pg_wal_lsn_diff(CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() END,
                                            r.restart_lsn)::bigint AS bytes) k
 WHERE NOT r.active AND k.bytes > %(most)s
 ORDER BY k.bytes DESC;

-- name: read_ways_out
-- Of the last hour's deliveries: what kept the request or its answer from arriving; NULL: nothing did.
SELECT CASE WHEN d.last_status IS NULL THEN d.last_error END AS error, count(*) AS deliveries, min(s.name) AS subscription
  FROM (SELECT d.subscription_id, d.last_error, d.last_status
          FROM webhook_deliveries d
         WHERE d.id >= fencepost_uuid7_floor(fencepost_now() - interval '1 hour')
         ORDER BY d.id DESC
         LIMIT 1000) d
  JOIN webhook_subscriptions s ON s.id = d.subscription_id
 WHERE d.last_status IS NOT NULL OR d.last_error IN ('dns', 'connect', 'tls', 'timeout', 'address_forbidden')
 GROUP BY 1
 ORDER BY 2 DESC;
