-- The default partition replaces the partitioned trail, and gets its views and grants.
-- The daily partitions of 0.4.0 inherit from it, so that their rows can be read while they are moved.
DO $$
DECLARE
    parent CONSTANT regclass := 'webhook_delivery_attempts';
    days CONSTANT text[] := ARRAY(
        SELECT i.inhrelid::regclass FROM pg_inherits i
         WHERE i.inhparent = parent AND i.inhrelid <> 'webhook_delivery_attempts_default'::regclass);
    carried_over CONSTANT text[] := ARRAY(
        SELECT DISTINCT format('CREATE OR REPLACE VIEW %s AS %s', r.ev_class::regclass, pg_get_viewdef(r.ev_class))
          FROM pg_depend d JOIN pg_rewrite r ON r.oid = d.objid AND d.classid = 'pg_rewrite'::regclass
         WHERE d.refobjid = parent
        UNION ALL
        SELECT format('GRANT %s ON %s TO %s', a.privilege_type, parent, a.grantee::regrole)
          FROM pg_class c CROSS JOIN LATERAL aclexplode(c.relacl) a
         WHERE c.oid = parent AND a.grantee <> 0);
    day text;
    statement text;
BEGIN
    ALTER TABLE webhook_delivery_attempts DETACH PARTITION webhook_delivery_attempts_default;
    ALTER TABLE webhook_delivery_attempts RENAME TO webhook_delivery_attempts_by_day;
    ALTER TABLE webhook_delivery_attempts_default RENAME TO webhook_delivery_attempts;
    FOREACH day IN ARRAY days LOOP
        EXECUTE format('ALTER TABLE webhook_delivery_attempts_by_day DETACH PARTITION %s', day);
        EXECUTE format('ALTER TABLE %s INHERIT webhook_delivery_attempts', day);
    END LOOP;
    FOREACH statement IN ARRAY carried_over LOOP
        EXECUTE statement;
    END LOOP;
    DROP TABLE webhook_delivery_attempts_by_day;
    ALTER INDEX webhook_delivery_attempts_default_pkey RENAME TO webhook_delivery_attempts_pkey;
    ALTER INDEX webhook_delivery_attempts_default_created_at_idx RENAME TO webhook_delivery_attempts_new;
    ALTER INDEX webhook_delivery_attempts_default_written RENAME TO webhook_delivery_attempts_written;
    CREATE TRIGGER webhook_trail_append_only AFTER UPDATE OR DELETE ON webhook_delivery_attempts
        FOR EACH ROW EXECUTE FUNCTION webhook_refuse_change();
    ALTER TABLE webhook_delivery_attempts ENABLE ALWAYS TRIGGER webhook_trail_append_only;
END $$;
