DO $$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY '{webhook_api_tokens, webhook_tenant_tokens}'::text[] LOOP
        EXECUTE format('CREATE OR REPLACE VIEW %1$I AS SELECT * FROM %2$I.%1$I WHERE tenant = fencepost_tenant() WITH CHECK OPTION',
                       name, (current_schemas(false))[2]);
    END LOOP;
END $$;
