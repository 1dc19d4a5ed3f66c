CREATE OR REPLACE FUNCTION webhook_mirror_key() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET enable_seqscan TO 'off'
    AS $$
BEGIN
    IF TG_OP <> 'INSERT' THEN
        -- A range, so that the index by tenant, which has all these keys under '', never looks cheaper than the primary key.
        DELETE FROM webhook_tenant_idempotency_keys k WHERE (k.key, k.tenant) <= (OLD.key, '') AND k.key = OLD.key;
    END IF;
    IF TG_OP <> 'DELETE' THEN
        INSERT INTO webhook_tenant_idempotency_keys (key, tenant, event_id, mac) VALUES (NEW.key, '', NEW.event_id, NEW.mac);
    END IF;
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER webhook_idempotency_keys_mirror AFTER INSERT OR UPDATE OR DELETE ON webhook_idempotency_keys
    FOR EACH ROW EXECUTE FUNCTION webhook_mirror_key();
