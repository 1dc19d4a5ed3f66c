-- Which roles an installation has to itself. Every role may read this from the system catalogue.

-- name: list_other_users
-- The other installations of this server that have an owner role. PostgreSQL keeps these dependencies for all
-- databases in one table. A right on a schema shows an installation that has begun, and has no table yet.
SELECT 'the database ' || quote_ident(d.datname)
  FROM pg_shdepend s JOIN pg_database d ON d.oid = s.dbid
 WHERE s.refclassid = 'pg_authid'::regclass AND s.refobjid = to_regrole(%(owner)s) AND d.datname <> current_database()
   AND ((s.classid = 'pg_class'::regclass AND s.deptype = 'o') OR (s.classid = 'pg_namespace'::regclass AND %(or_begun)s))
UNION
SELECT 'the schema ' || quote_ident(n.nspname)
  FROM pg_class v JOIN pg_namespace n ON n.oid = v.relnamespace
 WHERE v.relname = 'fencepost_schema_version' AND v.relkind = 'r' AND v.relowner = to_regrole(%(owner)s)
   AND n.nspname <> %(schema)s
 ORDER BY 1

-- name: read_owners_comment
SELECT coalesce(shobj_description(to_regrole(%(owner)s), 'pg_authid'), '')

-- name: has_other_members
SELECT EXISTS (SELECT FROM pg_auth_members m
                 JOIN pg_roles r ON r.oid = m.roleid
                 JOIN pg_roles l ON l.oid = m.member
                WHERE r.rolname = ANY (%(roles)s) AND l.rolname <> ALL (%(roles)s)
                  AND l.rolname <> current_user AND NOT l.rolsuper)

-- name: list_role_prefixes
SELECT DISTINCT held.prefix FROM {role_prefixes(%(schema)s)} held ORDER BY 1

-- name: read_existing_roles
SELECT rolname::text, rolcanlogin FROM pg_roles WHERE rolname = ANY (%(roles)s)

-- name: list_memberships
-- Before PostgreSQL 16, the grantor may have been dropped. A grant with the admin option comes last, as others depend on it.
SELECT m.member::regrole::text AS member, g.oid::regrole::text AS grantor, m.admin_option AS is_admin,
       array_agg(r.rolname::text ORDER BY array_position(%(roles)s, r.rolname::text)) AS roles
  FROM pg_auth_members m
  JOIN pg_roles r ON r.oid = m.roleid
  JOIN pg_roles l ON l.oid = m.member
  LEFT JOIN pg_roles g ON g.oid = m.grantor
 WHERE r.rolname = ANY (%(roles)s) AND l.rolname <> ALL (%(roles)s) AND NOT l.rolsuper
 GROUP BY 1, 2, 3
 ORDER BY 3, 1, 2
