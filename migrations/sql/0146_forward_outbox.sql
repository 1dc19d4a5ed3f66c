-- For the dashboards of 0.8.0, and transactions that still run the old functions. So the emptied table stays empty.
CREATE OR REPLACE FUNCTION webhook_forward_outbox_row() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_tenant_outbox (id, event_id, payload, created_at) VALUES (NEW.id, NEW.event_id, NEW.payload, NEW.created_at);
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER webhook_outbox_forward BEFORE INSERT ON webhook_outbox
    FOR EACH ROW EXECUTE FUNCTION webhook_forward_outbox_row();
