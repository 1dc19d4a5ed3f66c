CREATE OR REPLACE FUNCTION webhook_name_tenant() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    IF NEW.tenant IS NOT NULL THEN
        NEW.filter := pg_catalog.jsonb_build_object('tenant', ARRAY[NEW.tenant]) || NEW.filter;
    END IF;
    RETURN NEW;
END $$;
