CREATE FUNCTION webhook_read_origin() RETURNS uuid
    LANGUAGE plpgsql STABLE
    SET search_path FROM CURRENT
    AS $$
BEGIN
    IF (SELECT c.relispopulated FROM pg_class c WHERE c.oid = to_regclass('webhook_origin')) THEN
        RETURN (SELECT o.id FROM webhook_origin o);
    END IF;
    RETURN NULL;
END $$;

CREATE MATERIALIZED VIEW webhook_origin AS
SELECT coalesce(CASE WHEN current_setting('check_function_bodies')::boolean THEN webhook_read_origin() END,
                gen_random_uuid()) AS id;

ALTER TABLE webhook_environment
    ADD COLUMN origin uuid,
    ADD COLUMN database_oid oid;

CREATE FUNCTION webhook_is_restored() RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM webhook_environment e
         WHERE e.is_only_row
           AND ((e.origin = webhook_read_origin()) IS NOT TRUE
                OR e.database_oid <> (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())));
END $$;

-- The instance is the server's start time, the database's name and this table's oid, as a program last saw them.
-- Only the first may have changed. Without an instance, any database that could send may be a copy.
-- Restores into fresh servers repeat the oid. But a restore writes the row no later than it adds the primary key,
-- while a program that ran here wrote it afterwards.
UPDATE webhook_environment e
   SET origin = webhook_read_origin()
 WHERE e.instance = fencepost_instance()
    OR (substring(e.instance FROM ' (.*)') = substring(fencepost_instance() FROM ' (.*)')
        AND age(e.xmin) < (SELECT age(c.xmin) FROM pg_constraint c WHERE c.conrelid = e.tableoid AND c.contype = 'p'))
    OR (e.instance IS NULL AND NOT EXISTS (SELECT FROM webhook_subscriptions) AND NOT EXISTS (SELECT FROM webhook_sources));
