ALTER TABLE webhook_incidents ADD COLUMN ended_by text;

ALTER TABLE webhook_incident_steps
    ADD COLUMN actor text,
    ADD COLUMN is_by_customer boolean NOT NULL DEFAULT false;

CREATE VIEW webhook_started_replays AS
SELECT r.id, r.started_at, p.subscription_id
  FROM webhook_replays r
  JOIN webhook_replay_parts p ON p.replay_id = r.id
 WHERE r.started_at IS NOT NULL;

CREATE FUNCTION webhook_guess_incident_end() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
DECLARE
    s CONSTANT webhook_subscriptions := (SELECT s FROM webhook_subscriptions s WHERE s.id = NEW.subscription_id);
BEGIN
    NEW.ended_by := CASE WHEN NEW.recovered_at IS NOT NULL THEN 'recovered'
                         WHEN s.removed_at <= NEW.closed_at THEN 'removed'
                         WHEN NEW.tenant IS NULL AND s.tenant_since <= NEW.closed_at AND s.tenant <> '*' THEN 'reassigned'
                         ELSE 'off' END;
    IF NEW.ended_by = 'off' AND s.off_at = NEW.closed_at AND s.removed_at IS NULL THEN
        NEW.settled_at := NULL;
        NEW.paused_at := s.off_at;
    END IF;
    RETURN NEW;
END $$;

CREATE TRIGGER webhook_incidents_end BEFORE INSERT OR UPDATE OF closed_at ON webhook_incidents
    FOR EACH ROW WHEN (NEW.closed_at IS NOT NULL AND NEW.ended_by IS NULL)
    EXECUTE FUNCTION webhook_guess_incident_end();

UPDATE webhook_incidents SET closed_at = closed_at WHERE closed_at IS NOT NULL;

-- One kind of step stood for three ends.
UPDATE webhook_incident_steps s SET kind = CASE i.ended_by WHEN 'off' THEN 'turned_off' ELSE 'reassigned' END, note = i.pause_cause
  FROM webhook_incidents i
 WHERE s.incident_id = i.id AND s.kind = 'removed' AND i.ended_by IN ('off', 'reassigned');
