-- Fencepost's objects in the system catalogue, which every role may read.

-- name: list_installed_objects
WITH
installation AS (
    SELECT {single_login(%(views)s)} AS single_login,
           coalesce(%(due_prefix)s::text, found.prefix, 'fencepost') AS due_prefix,
           to_regrole(found.prefix || '_owner') AS owner
      FROM (SELECT {role_prefix(%(schema)s)} AS prefix) found
),
schemas AS (SELECT n.oid, n.nspname FROM pg_namespace n WHERE n.nspname IN (%(schema)s, %(views)s)),
named AS (
    SELECT c.oid, c.relname, c.relowner
      FROM pg_class c JOIN schemas n ON n.oid = c.relnamespace
     WHERE c.relname = ANY (%(relations)s) OR c.relowner = (SELECT owner FROM installation)
),
identities AS (
    SELECT d.objid AS oid FROM named t
      JOIN pg_depend d ON d.refclassid = 'pg_class'::regclass AND d.refobjid = t.oid
     WHERE d.classid = 'pg_class'::regclass AND d.deptype = 'i'
),
found AS (
    SELECT c.oid,
           CASE c.relkind WHEN 'v' THEN 'VIEW' WHEN 'm' THEN 'MATERIALIZED VIEW' WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END AS kind,
           c.relnamespace AS namespace, c.relname AS name, '' AS arguments, c.relowner AS owner,
           c.relkind = 'S' AND c.oid IN (SELECT oid FROM identities) AS is_identity
      FROM pg_class c
     WHERE c.relkind IN ('r', 'p', 'v', 'm', 'S')
       AND c.oid IN (SELECT oid FROM named
                     UNION SELECT oid FROM identities
                     UNION SELECT i.inhrelid FROM pg_inherits i JOIN named t ON t.oid = i.inhparent)
    UNION ALL
    SELECT p.oid, 'FUNCTION', p.pronamespace, p.proname, '(' || oidvectortypes(p.proargtypes) || ')', p.proowner, false
      FROM pg_proc p JOIN schemas n ON n.oid = p.pronamespace
     WHERE p.proowner = (SELECT owner FROM installation)
        OR (p.proname = ANY (%(functions)s)
            -- Skip another role's function that overloads one of our names.
            -- Taking ownership of it could let it run with our rights.
            AND (p.proowner IN (SELECT t.relowner FROM named t WHERE t.relname = 'fencepost_schema_version')
                 OR NOT EXISTS (SELECT FROM pg_proc o
                                 WHERE o.proname = p.proname AND o.pronamespace = p.pronamespace
                                   AND o.proowner <> p.proowner)))
    UNION ALL
    SELECT s.oid, 'STATISTICS', s.stxnamespace, s.stxname, '', s.stxowner, false
      FROM pg_statistic_ext s JOIN named t ON t.oid = s.stxrelid
)
SELECT f.oid, f.kind, f.name::text, quote_ident(n.nspname) || '.' || quote_ident(f.name) || f.arguments AS address,
       pg_get_userbyid(f.owner)::text AS owner, n.nspname = %(views)s AS is_for_tenants, f.is_identity,
       i.single_login, i.due_prefix AS role_prefix,
       ARRAY(SELECT a.attname::text FROM pg_attribute a WHERE a.attrelid = f.oid AND a.attnum > 0) AS columns
  FROM found f JOIN schemas n ON n.oid = f.namespace CROSS JOIN installation i
 ORDER BY address

-- name: list_name_clashes
SELECT c.relname::text
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = %(schema)s AND c.relname = ANY (%(relations)s)
   AND c.relowner IS DISTINCT FROM to_regrole({role_prefix(%(schema)s)} || '_owner')
 ORDER BY 1

-- name: list_empty_types
SELECT c.relname::text
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = %(views)s AND c.relkind = 'c' AND c.relnatts = 0

-- name: list_tables_in_vacuum
SELECT c.oid::regclass::text
  FROM pg_locks l
  JOIN pg_database d ON d.oid = l.database AND d.datname = current_database()
  JOIN pg_class c ON c.oid = l.relation AND c.relkind = 'r'
 WHERE l.mode = 'ShareUpdateExclusiveLock' AND l.granted AND {is_our_relation(c)} AND pg_table_is_visible(c.oid)

-- name: list_tables_closed_by_row_security
-- The owner, as whom programs without roles run, is exempt unless it is forced.
SELECT format('%%s.%%I', c.relnamespace::regnamespace, c.relname) FROM pg_class c
 WHERE c.oid = ANY (%(oids)s::oid[]) AND c.relrowsecurity AND (%(has_roles)s OR c.relforcerowsecurity)
   AND NOT c.relispartition AND NOT EXISTS (SELECT FROM pg_policy p WHERE p.polrelid = c.oid)
 ORDER BY 1
