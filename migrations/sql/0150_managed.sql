-- For the lists' filter by metadata.
CREATE INDEX webhook_subscriptions_by_metadata ON webhook_subscriptions USING gin (metadata jsonb_path_ops);

CREATE FUNCTION webhook_erase_metadata() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    UPDATE webhook_subscriptions s SET metadata = '{}' WHERE s.tenant = NEW.id AND s.metadata <> '{}';
    RETURN NULL;
END $$;

-- It waits for the commit. The endpoints were removed first, so the events that tell of it still carry their metadata.
CREATE CONSTRAINT TRIGGER webhook_tenants_metadata AFTER UPDATE OF removed_at ON webhook_tenants
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
    WHEN (NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL) EXECUTE FUNCTION webhook_erase_metadata();
