DO $$
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_incidents AS SELECT * FROM %I.webhook_incidents i
                     WHERE i.tenant = fencepost_tenant()', (current_schemas(false))[2]);
END $$;
