CREATE TABLE webhook_dead_letter_mail (
    tenant text COLLATE "C" PRIMARY KEY,
    checked_until timestamptz NOT NULL,
    mailed_at timestamptz
);
INSERT INTO webhook_dead_letter_mail SELECT id, fencepost_now() FROM webhook_tenants;

-- Workers of 0.6.0 would mail the end of an untold incident with ten dead letters, which newer workers mail too.
CREATE FUNCTION webhook_skip_untold_end() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    NEW.is_end_told := true;
    RETURN NEW;
END $$;
CREATE TRIGGER webhook_incidents_untold_end BEFORE INSERT OR UPDATE ON webhook_incidents
    FOR EACH ROW WHEN (NEW.closed_at IS NOT NULL AND NEW.told_at IS NULL) EXECUTE FUNCTION webhook_skip_untold_end();
