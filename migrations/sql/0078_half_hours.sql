ALTER TABLE webhook_rollup_progress ADD COLUMN halves_upto timestamptz NOT NULL DEFAULT 'epoch';
GRANT UPDATE (halves_upto) ON webhook_rollup_progress TO fencepost_worker;

-- The existing rows meet the stricter check that this one replaces.
ALTER TABLE webhook_rollup_sums
    DROP CONSTRAINT lengths_are_known,
    ADD CONSTRAINT lengths_are_known CHECK (minutes IN (30, 1440, 10080, 40320)) NOT VALID;

-- A trigger, because workers of the release before also add to minutes.
CREATE FUNCTION webhook_reopen_half_hour() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    UPDATE webhook_rollup_progress SET halves_upto = date_bin('30 minutes', NEW.starts_at, 'epoch') WHERE halves_upto > NEW.starts_at;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_reopen_half_hour() FROM PUBLIC;
CREATE TRIGGER webhook_rollups_reopen AFTER INSERT OR UPDATE ON webhook_rollups
    FOR EACH ROW WHEN (NEW.subscription_id = '00000000-0000-0000-0000-000000000000' AND NEW.minutes = 1)
    EXECUTE FUNCTION webhook_reopen_half_hour();
