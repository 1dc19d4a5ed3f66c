-- name: list_bloated_indexes
-- An index entry takes 12 bytes plus its columns. A column whose width the role cannot see counts as 32 bytes.
-- For a partial index, the number of entries is only known as of the last vacuum or analyze.
SELECT format('%%I.%%I', current_schema(), i.relname) AS name, s.bytes,
       CASE WHEN current_setting('server_version_num')::int < %(first_version)s THEN false
            ELSE has_table_privilege(t.oid, 'MAINTAIN') END
       -- Skip a table with an unfinished index: copies could pile up if it is too busy to drop them.
       AND t.oid NOT IN (SELECT u.table_id FROM webhook_unfinished_indexes u) AS may_rebuild
  FROM pg_index x
  JOIN pg_class i ON i.oid = x.indexrelid
  JOIN pg_class t ON t.oid = x.indrelid
  JOIN pg_am m ON m.oid = i.relam AND m.amname = 'btree'
 CROSS JOIN LATERAL (
       SELECT pg_relation_size(x.indexrelid) AS bytes,
              greatest(i.reltuples, CASE WHEN x.indpred IS NULL THEN pg_stat_get_live_tuples(t.oid) END) AS entries
        WHERE t.relname = ANY (%(ours)s)
       OFFSET 0) s
 WHERE t.relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = current_schema())
   AND i.relkind = 'i' AND x.indisvalid
   AND CASE WHEN s.bytes > %(slack)s THEN s.bytes > %(slack)s + %(factor)s * s.entries * (
            SELECT 12 + 8 * ceil(sum(coalesce(nullif(a.attlen, -1), (
                       SELECT max(p.avg_width) FROM pg_stats p
                        WHERE (p.schemaname, p.tablename, p.attname)
                              = (current_schema(), t.relname, a.attname)), 32)) / 8.0)
              FROM pg_attribute a WHERE a.attrelid = i.oid) END
 ORDER BY bytes DESC, name

-- name: has_unfinished_index
SELECT EXISTS (SELECT FROM webhook_unfinished_indexes)

-- name: list_abandoned_indexes
SELECT format('%%I.%%I', current_schema(), i.relname)
  FROM webhook_unfinished_indexes u JOIN pg_class i ON i.oid = u.index_id
 WHERE NOT EXISTS (SELECT FROM pg_stat_progress_create_index p WHERE p.datname = current_database())
 ORDER BY 1

-- name: is_dump_running
SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'pg_dump')

-- name: drop_unfinished_index
SELECT webhook_drop_unfinished_index()

-- name: try_lock_rebuilds
-- A rebuild waits for older transactions. That blocks no query, but it blocks vacuum on the table.
SELECT pg_try_advisory_lock(hashtextextended('webhook_rebuild_index', 0)),
       set_config('lock_timeout', '10min', false), set_config('max_parallel_maintenance_workers', '0', false)

-- name: is_migration_running
SELECT EXISTS (SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database AND d.datname = current_database()
                WHERE l.locktype = 'advisory' AND (l.classid::bigint << 32 | l.objid::bigint) = %(key)s)
