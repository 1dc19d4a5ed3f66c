DROP TRIGGER webhook_subscriptions_gate ON webhook_subscriptions;
DROP FUNCTION webhook_require_gate();

CREATE OR REPLACE FUNCTION webhook_note_private_type() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_once_private_types VALUES (NEW.name) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;

UPDATE fencepost_schema_version SET serves_from = greatest(serves_from, '0085');
