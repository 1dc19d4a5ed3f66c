-- What `migrate` checks, and how it records the revision.

-- name: revision_from_pg_catalog
-- The revision is also stored as the default of version_num, which a schema-only dump keeps.
-- A 0.4.0 schema has no such default, and is recognized by the last column that it added.
SELECT coalesce(
       (SELECT substring(pg_get_expr(d.adbin, d.adrelid) FROM '[0-9]{4}')
          FROM pg_attrdef d WHERE d.adrelid = {our_table('fencepost_schema_version')} AND d.adnum = 1),
       (SELECT '0085' FROM pg_attribute a
         WHERE a.attrelid = {our_table('webhook_workers')} AND a.attname = 'conventions'))

-- name: write_revision_to_pg_catalog
ALTER TABLE fencepost_schema_version ALTER version_num SET DEFAULT {}, ALTER serves_from SET DEFAULT {}

-- name: mark_being_installed
-- The mark tells the rest of an interrupted installation from an upgrade.
COMMENT ON TABLE fencepost_schema_version IS 'being installed'

-- name: is_being_installed
SELECT obj_description('fencepost_schema_version'::regclass, 'pg_class') = 'being installed'

-- name: mark_installed
COMMENT ON TABLE fencepost_schema_version IS NULL

-- name: insert_version_row_if_missing
INSERT INTO fencepost_schema_version (version_num)
SELECT %(revision)s WHERE NOT EXISTS (SELECT FROM fencepost_schema_version)

-- name: list_real_installations
SELECT n.nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE c.relname = 'fencepost_schema_version' AND c.relkind = 'r' AND c.relpersistence <> 't'
   AND obj_description(c.oid, 'pg_class') IS DISTINCT FROM 'fencepost.testing'
 ORDER BY 1

-- name: lacks_schema_usage_privilege
-- Whether Fencepost is installed in the first schema of the search path, but this role lacks USAGE on that schema.
SELECT to_regclass('fencepost_schema_version') IS NULL AND {our_table('fencepost_schema_version')} IS NOT NULL

-- name: is_index_valid
SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%(name)s)

-- name: list_replication_subscribers
-- The replication slots of PostgreSQL subscribers that may replicate our schema,
-- recognized by a connection that is named after its slot.
-- Tools such as Debezium, which follow schema changes by themselves, do not match.
SELECT s.slot_name::text
  FROM pg_replication_slots s
  JOIN pg_stat_activity a ON a.pid = s.active_pid AND a.application_name = s.slot_name
 WHERE s.database = current_database() AND s.plugin = 'pgoutput'
   AND (EXISTS (SELECT FROM pg_publication WHERE puballtables)
        OR EXISTS (SELECT FROM pg_publication_namespace p JOIN pg_namespace n ON n.oid = p.pnnspid
                    WHERE n.nspname = %(schema)s)
        OR EXISTS (SELECT FROM pg_publication_rel p WHERE p.prrelid = to_regclass('webhook_deliveries')))
 ORDER BY 1
