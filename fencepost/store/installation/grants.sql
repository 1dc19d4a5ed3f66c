-- Who has which rights on Fencepost's objects. Every role may read this from the system catalogue.

-- name: read_grants_in_database
-- A function without an access list is open to PUBLIC.
SELECT o.oid, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END, a.privilege_type, o.column_name
  FROM (SELECT c.oid, c.relowner AS owner, c.relacl AS acl, NULL AS column_name
          FROM pg_class c WHERE c.oid = ANY (%(relations)s::oid[])
        UNION ALL
        SELECT c.oid, c.relowner, t.attacl, t.attname::text
          FROM pg_class c JOIN pg_attribute t ON t.attrelid = c.oid AND NOT t.attisdropped
         WHERE c.oid = ANY (%(relations)s::oid[])
        UNION ALL
        SELECT p.oid, p.proowner, coalesce(p.proacl, acldefault('f', p.proowner)), NULL
          FROM pg_proc p WHERE p.oid = ANY (%(functions)s::oid[])) o
 CROSS JOIN LATERAL aclexplode(o.acl) a
 WHERE a.grantee <> o.owner

-- name: list_logins
-- Count the rights of every role that a login is a member of: it can use SET ROLE even if it does not inherit them.
SELECT l.oid::regrole::text AS name,
       bool_or(has_any_column_privilege(r.oid, %(events)s::oid, 'SELECT')) AS can_read,
       bool_or(has_function_privilege(r.oid, f.oid, 'EXECUTE')) AS can_publish
  FROM pg_roles l
  JOIN pg_roles r ON pg_has_role(l.oid, r.oid, 'MEMBER')
 CROSS JOIN unnest(%(publishing)s::oid[]) AS f(oid)
 WHERE l.rolcanlogin AND NOT l.rolsuper AND has_database_privilege(l.oid, current_database(), 'CONNECT')
   AND has_schema_privilege(r.oid, %(schema)s::text, 'USAGE')
 GROUP BY l.oid
 ORDER BY 1

-- name: list_readers_missing_select
-- The roles that default privileges let read new tables, but that cannot read Fencepost's.
-- Default privileges cover only the tables that one role creates, and the owner role creates ours.
SELECT a.grantee::regrole::text
  FROM pg_default_acl d
 CROSS JOIN LATERAL aclexplode(d.defaclacl) a
 WHERE d.defaclobjtype = 'r' AND a.grantee NOT IN (0, d.defaclrole)
 GROUP BY a.grantee
HAVING bool_and(a.privilege_type = 'SELECT')
   AND EXISTS (SELECT FROM unnest(%(tables)s::oid[]) AS t(oid)
                WHERE NOT has_table_privilege(a.grantee, t.oid, 'SELECT'))
 ORDER BY 1
