-- With synchronous_commit off, a commit is acknowledged before it is on disk. Our direct connections turn it on. These
-- triggers do so for one transaction, and cover what a connection cannot: a producer's own transaction, a pooler, an
-- older release, and a server that is reloaded with the setting off. Any other value is kept.
CREATE FUNCTION webhook_commit_durably() RETURNS trigger
LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_catalog.set_config('synchronous_commit', 'on', true);
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_commit_durably FROM PUBLIC;

DO $$
DECLARE
    relation text;
    writes text;
BEGIN
    FOR relation, writes IN
        VALUES ('webhook_events', 'INSERT'),
               ('webhook_deliveries', 'UPDATE OF attempt_count, last_status'),  -- attempts and outcomes
               ('webhook_operator_actions', 'INSERT'),                          -- every edit and action
               ('webhook_sessions', 'INSERT OR DELETE'),                        -- logins and logouts
               ('webhook_tenant_sessions', 'UPDATE OR DELETE')
    LOOP
        EXECUTE format('CREATE TRIGGER webhook_durable BEFORE %s ON %I FOR EACH STATEMENT'
                       ' WHEN (current_setting(''synchronous_commit'') = ''off'') EXECUTE FUNCTION webhook_commit_durably()',
                       writes, relation);
        EXECUTE format('ALTER TABLE %I ENABLE ALWAYS TRIGGER webhook_durable', relation);
    END LOOP;
END $$;
