-- What `migrate` checks, and how it records the revision.

-- name: write_revision_to_pg_catalog
ALTER TABLE fencepost_schema_version ALTER version_num SET DEFAULT {}, ALTER serves_from SET DEFAULT {}

-- name: insert_default_version_row
INSERT INTO fencepost_schema_version DEFAULT VALUES

-- name: compress_outbox_with_lz4
-- The baseline suits a server without lz4: pglz is slower, so it has a target of 4 kB, below which that does not pay.
DO $$
BEGIN
    ALTER TABLE webhook_tenant_outbox ALTER payload SET COMPRESSION lz4, RESET (toast_tuple_target);
EXCEPTION WHEN feature_not_supported THEN
    NULL;
END $$

-- name: insert_version_row_if_missing
INSERT INTO fencepost_schema_version (version_num)
SELECT %(revision)s WHERE NOT EXISTS (SELECT FROM fencepost_schema_version)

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
