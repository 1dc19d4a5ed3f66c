-- Repairs that every `migrate` runs after the revisions.

-- name: restore_seed_rows
-- The rows that every installation has. The baseline and a schema-only dump lack them, and test frameworks truncate them.
INSERT INTO webhook_alerts_evaluated SELECT WHERE NOT EXISTS (SELECT FROM webhook_alerts_evaluated);
INSERT INTO webhook_catalogue_version SELECT gen_random_uuid() WHERE NOT EXISTS (SELECT FROM webhook_catalogue_version);
INSERT INTO webhook_dead_groups_counted SELECT WHERE NOT EXISTS (SELECT FROM webhook_dead_groups_counted);
DO $$ BEGIN IF webhook_read_origin() IS NULL THEN REFRESH MATERIALIZED VIEW webhook_origin; END IF; END $$;
-- A database that has lost this row, but not its subscriptions or sources, may be a copy.
INSERT INTO webhook_environment (origin)
SELECT (SELECT webhook_read_origin()
         WHERE NOT EXISTS (SELECT FROM webhook_subscriptions) AND NOT EXISTS (SELECT FROM webhook_sources))
 WHERE NOT EXISTS (SELECT FROM webhook_environment);
INSERT INTO webhook_forgotten_figures SELECT WHERE NOT EXISTS (SELECT FROM webhook_forgotten_figures);
INSERT INTO webhook_incident_progress SELECT WHERE NOT EXISTS (SELECT FROM webhook_incident_progress);
INSERT INTO webhook_publish_settings SELECT WHERE NOT EXISTS (SELECT FROM webhook_publish_settings);
INSERT INTO webhook_retention SELECT WHERE NOT EXISTS (SELECT FROM webhook_retention);
INSERT INTO webhook_rollup_progress SELECT WHERE NOT EXISTS (SELECT FROM webhook_rollup_progress);
INSERT INTO webhook_type_passes
SELECT unnest('{0, 1 minute, 1 hour}'::interval[]), '00000000-0000-0000-0000-000000000000'
 WHERE NOT EXISTS (SELECT FROM webhook_type_passes)

-- name: list_trigger_repairs
-- Return the statements that restore the ALWAYS or REPLICA mode of our triggers.
-- Test frameworks and data-only restores reset the mode when they run ENABLE TRIGGER ALL.
SELECT format('ALTER TABLE %s ENABLE %s TRIGGER %I', c.oid::regclass, m.mode, t.tgname)
  FROM pg_trigger t
  JOIN pg_class c ON c.oid = t.tgrelid AND {is_our_relation(c)} AND pg_table_is_visible(c.oid)
 CROSS JOIN LATERAL (
       SELECT CASE WHEN c.relname ^@ 'webhook_deliver' THEN 'ALWAYS'
                   WHEN t.tgname IN ('webhook_durable', 'webhook_event_types_private', 'webhook_tenants_forget_answers',
                                     'webhook_tenants_name')
                   THEN 'ALWAYS'
                   WHEN t.tgname = 'webhook_sequence' THEN 'REPLICA' END AS mode) m
 WHERE t.tgname ^@ 'webhook_' AND t.tgenabled::text <> left(m.mode, 1)

-- name: is_outbox_missing
SELECT {our_table('webhook_events')} IS NOT NULL AND {our_table('webhook_tenant_outbox')} IS NULL;

-- name: list_tables_without_primary_key
SELECT c.relname::text
  FROM pg_class c JOIN pg_class v ON v.oid = {our_table('fencepost_schema_version')} AND v.relnamespace = c.relnamespace
 WHERE c.relname = ANY (%(ours)s) AND c.relkind = 'r'
   AND NOT c.relispartition AND NOT EXISTS (SELECT FROM pg_index i WHERE i.indrelid = c.oid AND i.indisprimary)
 ORDER BY 1;

-- name: list_partitions
SELECT inhrelid::regclass::text FROM pg_inherits WHERE inhparent = 'webhook_delivery_attempts'::regclass ORDER BY 1
