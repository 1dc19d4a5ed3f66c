-- What a source's catalog says about its outbox table. No statement reads a row of that table.

-- name: read_write_mode
-- ALTER DATABASE and ALTER ROLE reach only new sessions, so their settings are read too. A URL's option overrides them.
SELECT pg_is_in_recovery(),
       current_setting('transaction_read_only')::boolean
       OR (SELECT split_part(setting, '=', 2)::boolean
                  AND (SELECT source <> 'client' FROM pg_settings WHERE name = 'default_transaction_read_only')
             FROM pg_db_role_setting s, unnest(s.setconfig) setting
            WHERE s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
              AND s.setrole IN (0, quote_ident(session_user)::regrole::oid)
              AND starts_with(setting, 'default_transaction_read_only=')
            ORDER BY s.setrole DESC, s.setdatabase DESC LIMIT 1) IS TRUE

-- name: table_and_partitions_cte
-- The table, with its partitions and children.
WITH RECURSIVE parts(oid) AS (
    SELECT %(oid)s::oid UNION SELECT i.inhrelid FROM pg_inherits i JOIN parts p ON i.inhparent = p.oid
)

-- name: read_table
SELECT c.oid::bigint, current_user AS login, c.relkind AS kind, pg_has_role(c.relowner, 'USAGE') AS is_owner,
       has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'DELETE')
       AND has_any_column_privilege(c.oid, 'UPDATE') AS can_write,
       c.relkind IN ('r', 'p') OR pg_relation_is_updatable(c.oid, true) & 16 > 0 AS supports_delete,
       row_security_active(c.oid) AS has_row_security
  FROM pg_namespace n JOIN pg_class c ON c.relnamespace = n.oid
 WHERE n.nspname = %(schema)s AND c.relname = 'fencepost_outbox'

-- name: list_columns
-- A domain counts as its base type, and every kind of string as text. Without a table, pg_get_expr waits for no lock.
SELECT a.attname AS name, a.attnotnull AS is_required,
       CASE WHEN t.typcategory = 'S' THEN 'text'
            ELSE format_type(coalesce(nullif(t.typbasetype, 0), t.oid), NULL) END AS type,
       CASE WHEN a.attidentity <> '' OR a.attgenerated <> '' THEN 'generated'
            ELSE coalesce((SELECT pg_get_expr(d.adbin, 0) FROM pg_attrdef d
                            WHERE d.adrelid = a.attrelid AND d.adnum = a.attnum), t.typdefault, '') END AS default,
       has_column_privilege(a.attrelid, a.attnum, 'SELECT') AS can_read,
       has_column_privilege(a.attrelid, a.attnum, 'UPDATE') AS can_update,
       i.is_unique IS NOT NULL AS is_indexed, i.is_unique IS TRUE AS is_unique
  FROM pg_attribute a
  JOIN pg_type t ON t.oid = a.atttypid,
       LATERAL (SELECT bool_or(i.indisunique AND i.indnkeyatts = 1) AS is_unique FROM pg_index i
                 WHERE i.indrelid = a.attrelid AND i.indkey[0] = a.attnum AND i.indisvalid AND i.indpred IS NULL
                   AND pg_index_column_has_property(i.indexrelid, 1, 'orderable')) i
 WHERE a.attrelid = %(oid)s::oid AND a.attnum > 0 AND NOT a.attisdropped

-- name: list_policies
SELECT p.polname AS name, p.polcmd AS command, p.polpermissive AS is_permissive,
       pg_get_expr(p.polqual, p.polrelid) AS using, pg_get_expr(p.polwithcheck, p.polrelid) AS check,
       EXISTS (SELECT FROM unnest(p.polroles) r WHERE r = 0 OR pg_has_role(r, 'USAGE')) AS is_for_login
  FROM pg_policy p WHERE p.polrelid = %(oid)s::oid ORDER BY p.polname

-- name: list_hazards
-- The bits of tgtype are 1 for ROW, 2 for BEFORE, 8 for DELETE and 16 for UPDATE.
{table_and_partitions_cte}
SELECT h.kind, (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace) AS schema, c.relname AS table,
       h.name, h.definition
  FROM pg_class c, LATERAL (
       SELECT 'unlogged', '', '' WHERE c.relpersistence = 'u' AND c.relkind = 'r'
        UNION ALL
       SELECT 'cache', (SELECT relname::text FROM pg_class WHERE oid = s.seqrelid), ''
         FROM pg_depend d JOIN pg_sequence s ON s.seqrelid = d.objid AND d.classid = 'pg_class'::regclass
        WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = c.oid AND s.seqcache > 1
        UNION ALL
       SELECT CASE k.confdeltype WHEN 'c' THEN 'cascade' ELSE 'reference' END, k.conname::text, ''
         FROM pg_depend d JOIN pg_constraint k ON k.oid = d.objid AND d.classid = 'pg_constraint'::regclass
        WHERE d.refclassid = 'pg_class'::regclass AND d.refobjid = c.oid AND d.refobjsubid = k.confkey[1]
          AND k.confrelid = c.oid AND k.conparentid = 0 AND k.confdeltype IN ('a', 'r', 'c')
        UNION ALL
       SELECT DISTINCT 'grant', r.name, ''
         FROM aclexplode(c.relacl) g,
              LATERAL (SELECT CASE g.grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(g.grantee)::text END) r(name)
        WHERE c.oid <> %(oid)s::oid AND r.name = ANY (%(anonymous)s::text[])
        UNION ALL
       SELECT 'trigger', t.tgname::text, pg_get_triggerdef(t.oid) FROM pg_trigger t
        WHERE t.tgrelid = c.oid AND t.tgtype & 3 = 3 AND t.tgtype & 24 > 0
          AND t.tgenabled IN ('O', 'A') AND t.tgparentid = 0
        UNION ALL
       SELECT 'rule', r.rulename::text, pg_get_ruledef(r.oid) FROM pg_rewrite r
        WHERE r.ev_class = c.oid AND c.oid = %(oid)s::oid AND r.ev_enabled IN ('O', 'A')
          AND (r.ev_type = '2' OR r.ev_type = '4' AND r.is_instead)
        UNION ALL
       SELECT CASE WHEN p.pubdelete THEN 'deletes' ELSE 'updates' END, p.pubname::text, '' FROM pg_publication p
        WHERE CASE WHEN c.relkind <> 'r' OR c.relpersistence <> 'p' OR c.relreplident = 'f' THEN false
                   WHEN EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indimmediate
                                   AND (i.indisreplident OR i.indisprimary AND c.relreplident = 'd')) THEN false
                   WHEN p.pubdelete OR p.pubupdate
                   THEN p.puballtables OR EXISTS (SELECT FROM pg_get_publication_tables(p.pubname::text)
                                                   WHERE relid IN (c.oid, %(oid)s::oid)) END
       ) h(kind, name, definition)
 WHERE c.oid = ANY (ARRAY(SELECT oid FROM parts))
 ORDER BY 1, 2, 3, 4 LIMIT 20

-- name: list_grants
-- The other roles that have the right to read or write, apart from superusers. NULL for names means all roles.
SELECT r.name AS role, privilege,
       c.relrowsecurity AND NOT r.bypasses
       AND (r.oid = 0 OR c.relforcerowsecurity OR NOT pg_has_role(r.oid, c.relowner, 'USAGE')) AS has_row_security,
       ARRAY(SELECT p.polname FROM pg_policy p, unnest(p.polroles) target
              WHERE p.polrelid = c.oid AND (target = 0 OR pg_has_role(nullif(r.oid, 0), target, 'USAGE'))) AS policies,
       ARRAY(SELECT DISTINCT CASE g.grantee WHEN 0 THEN 'public' ELSE pg_get_userbyid(g.grantee) END
               FROM (SELECT c.relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = c.oid) a(acl),
                    aclexplode(a.acl) g
              WHERE g.privilege_type = privilege
                AND (g.grantee = 0 OR pg_has_role(nullif(r.oid, 0), g.grantee, 'USAGE'))) AS grantees
  FROM pg_class c, unnest(ARRAY['INSERT', 'SELECT', 'UPDATE', 'DELETE']) privilege,
       (SELECT oid, rolname, rolbypassrls FROM pg_roles
         WHERE NOT rolsuper AND rolname <> current_user AND rolname !~ '^pg_'
           AND (%(names)s::name[] IS NULL OR rolname = ANY (%(names)s::name[]))
         UNION ALL SELECT 0, 'public', false) r(oid, name, bypasses)
 WHERE c.oid = %(oid)s::oid
   AND CASE privilege WHEN 'DELETE' THEN has_table_privilege(r.name, c.oid, privilege)
                      ELSE has_any_column_privilege(r.name, c.oid, privilege) END
   AND has_schema_privilege(r.name, c.relnamespace, 'USAGE')
 ORDER BY r.oid <> 0, r.name, privilege

-- name: list_other_schemas
-- The schemas with another table of this name, unless that is a part of ours, or ours is a view of it,
-- or both belong to one partitioned table, as the outboxes of cells do.
{table_and_partitions_cte}
SELECT s.name
  FROM pg_class c, LATERAL (SELECT nspname FROM pg_namespace WHERE oid = c.relnamespace OFFSET 0) s(name)
 WHERE c.relname = 'fencepost_outbox' AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
   AND c.oid NOT IN (SELECT oid FROM parts)
   AND (pg_partition_root(c.oid) = pg_partition_root(%(oid)s::oid)) IS NOT TRUE
   AND c.oid NOT IN (SELECT d.refobjid FROM pg_rewrite r
                       JOIN pg_depend d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid
                      WHERE r.ev_class = %(oid)s::oid AND r.ev_type = '1')
   AND s.name <> ALL (%(relayed)s::name[])
 LIMIT %(limit)s

-- name: list_relayed_schemas
-- Runs in Fencepost's database, not on the source.
SELECT outbox_schema FROM webhook_sources WHERE address = (SELECT address FROM webhook_sources WHERE id = %(id)s)
