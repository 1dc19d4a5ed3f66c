GRANT SELECT (created_at), DELETE ON webhook_answers TO fencepost_worker;

-- A tenant that is created again under the same id must not get its predecessor's answers.
CREATE FUNCTION webhook_forget_answers() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    DELETE FROM webhook_answers WHERE tenant = NEW.id;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_forget_answers FROM PUBLIC;

CREATE TRIGGER webhook_tenants_forget_answers AFTER UPDATE ON webhook_tenants
    FOR EACH ROW WHEN (NEW.removed_at IS DISTINCT FROM OLD.removed_at) EXECUTE FUNCTION webhook_forget_answers();
ALTER TABLE webhook_tenants ENABLE ALWAYS TRIGGER webhook_tenants_forget_answers;  -- on a fleet's copies too
