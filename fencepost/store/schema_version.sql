-- Which revision a database has, and where.

-- name: revision_from_pg_catalog
-- The revision is also stored as the default of version_num, which a schema-only dump keeps.
-- A 0.4.0 schema has no such default, and is recognized by the last column that it added.
SELECT coalesce(
       (SELECT substring(pg_get_expr(d.adbin, d.adrelid) FROM '[0-9]{4}')
          FROM pg_attrdef d WHERE d.adrelid = {our_table('fencepost_schema_version')} AND d.adnum = 1),
       (SELECT '0085' FROM pg_attribute a
         WHERE a.attrelid = {our_table('webhook_workers')} AND a.attname = 'conventions'))

-- name: list_real_installations
SELECT n.nspname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE c.relname = 'fencepost_schema_version' AND c.relkind = 'r' AND c.relpersistence <> 't'
   AND obj_description(c.oid, 'pg_class') IS DISTINCT FROM 'fencepost.testing'
 ORDER BY 1

-- name: lacks_schema_usage_privilege
-- Whether Fencepost is installed in the first schema of the search path, but this role lacks USAGE on that schema.
SELECT to_regclass('fencepost_schema_version') IS NULL AND {our_table('fencepost_schema_version')} IS NOT NULL
