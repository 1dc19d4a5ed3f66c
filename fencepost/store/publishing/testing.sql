-- For applications' tests.
-- A test database is marked by a COMMENT on a table, so that copies of the database keep the mark.

-- name: is_installed
SELECT to_regclass(quote_ident(%(schema)s) || '.fencepost_schema_version') IS NOT NULL;

-- name: mark_as_test_database
COMMENT ON TABLE fencepost_schema_version IS 'fencepost.testing';

-- name: is_test_database
SELECT obj_description(c.oid, 'pg_class') = 'fencepost.testing'
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = %(schema)s AND c.relname = 'fencepost_schema_version';

-- name: list_tables_of_events
SELECT c.relname::text
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = current_schema() AND c.relkind = 'r'
   AND c.relowner = {our_owner}   -- the application may have tables in this schema
   AND (c.relname = 'webhook_events'
        OR EXISTS (SELECT FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attname IN ('event_id', 'delivery_id')))
 ORDER BY c.relname = 'webhook_erasures', c.relname;   -- last, as triggers on the outbox can add rows to it

-- name: disable_guard_triggers
ALTER TABLE webhook_deliveries DISABLE TRIGGER webhook_deliveries_legal_end;
ALTER TABLE webhook_delivery_attempts DISABLE TRIGGER webhook_trail_append_only;

-- name: enable_guard_triggers
ALTER TABLE webhook_deliveries ENABLE ALWAYS TRIGGER webhook_deliveries_legal_end;
ALTER TABLE webhook_delivery_attempts ENABLE ALWAYS TRIGGER webhook_trail_append_only;

-- name: empty_table
-- Use DELETE, because TRUNCATE would wait for a test's open transaction, even one that has only read.
DELETE FROM {table};

-- name: lock_outbox_installation
-- Serialises test processes that start together, which would otherwise each try to create the outbox table.
SELECT pg_advisory_xact_lock(hashtextextended('fencepost_outbox', 0));

-- name: has_schema
SELECT to_regnamespace(quote_ident(%(schema)s)) IS NOT NULL;

-- name: create_schema
CREATE SCHEMA {schema};

-- name: has_outbox
SELECT to_regclass(quote_ident(%(schema)s) || '.fencepost_outbox') IS NOT NULL;

-- name: mark_as_test_outbox
COMMENT ON TABLE {schema}.fencepost_outbox IS 'fencepost.testing';

-- name: is_test_outbox
SELECT obj_description(to_regclass(quote_ident(%(schema)s) || '.fencepost_outbox'), 'pg_class') = 'fencepost.testing';
