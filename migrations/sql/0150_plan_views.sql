-- Each view keeps its definition, and gains columns at its end. Metadata belongs to the application.
DO $$
DECLARE
    changed record;
BEGIN
    FOR changed IN
        SELECT v.*, 'WITH (' || array_to_string(c.reloptions, ', ') || ')' AS options
          FROM (VALUES
            ('webhook_subscriptions',
             'version, ''{}''::jsonb AS metadata, managed, customer_max_in_flight, customer_rate_limit_per_second'),
            ('webhook_tenants', 'max_endpoints')) AS v(name, columns)
          JOIN pg_class c ON c.oid = v.name::regclass
    LOOP
        EXECUTE format('CREATE OR REPLACE VIEW %I %s AS %s', changed.name, changed.options,
                       regexp_replace(pg_get_viewdef(changed.name::regclass), '\s+FROM ', ', ' || changed.columns || ' FROM '));
    END LOOP;
END $$;
