-- Programs of 0.3.0 are the oldest that can run on this schema.
UPDATE fencepost_schema_version SET serves_from = greatest(serves_from, '0054');

ALTER TABLE webhook_workers ADD COLUMN revision text;

-- Workers before 0073 do not report a revision, so it follows from their version.
-- A worker whose heartbeat fails stops claiming. Those of 0.3.0 count only an outage as a failure, hence the error code.
CREATE FUNCTION webhook_admit_worker() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    NEW.revision := coalesce(NEW.revision, CASE left(NEW.version, 4) WHEN '0.1.' THEN '0001' WHEN '0.2.' THEN '0023' ELSE '0054' END);
    IF NEW.state = 'running' AND NEW.revision < (SELECT v.serves_from FROM fencepost_schema_version v) THEN
        RAISE cannot_connect_now USING MESSAGE = format('version %s is too old for this database; upgrade this worker', NEW.version);
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_admit_worker() FROM PUBLIC;

UPDATE webhook_workers SET revision = CASE left(version, 4) WHEN '0.1.' THEN '0001' WHEN '0.2.' THEN '0023' ELSE '0054' END;
CREATE TRIGGER webhook_workers_admit BEFORE INSERT ON webhook_workers FOR EACH ROW EXECUTE FUNCTION webhook_admit_worker();

CREATE FUNCTION webhook_worker_revisions(OUT oldest text, OUT newest text, OUT oldest_of_day text)
    LANGUAGE sql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
SELECT min(w.revision) FILTER (WHERE r.is_running), max(w.revision) FILTER (WHERE r.is_running), min(w.revision)
  FROM webhook_workers w, LATERAL (SELECT w.state <> 'stopped' AND w.beat_at > fencepost_now() - interval '30 seconds' AS is_running) r
 WHERE w.beat_at > fencepost_now() - interval '24 hours'
$$;
REVOKE ALL ON FUNCTION webhook_worker_revisions() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_worker_revisions() TO fencepost_worker, fencepost_dashboard, fencepost_tenant;

ALTER TABLE webhook_subscriptions ADD COLUMN needs_revision text;

CREATE FUNCTION webhook_require_gate() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    UPDATE fencepost_schema_version SET serves_from = '0073' WHERE serves_from < '0073';
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_require_gate() FROM PUBLIC;

-- ALWAYS, so that it also fires on the nodes of a fleet, when their copy arrives.
CREATE TRIGGER webhook_subscriptions_gate AFTER INSERT OR UPDATE ON webhook_subscriptions
    FOR EACH ROW WHEN (NEW.needs_revision IS NOT NULL AND NEW.removed_at IS NULL) EXECUTE FUNCTION webhook_require_gate();
ALTER TABLE webhook_subscriptions ENABLE ALWAYS TRIGGER webhook_subscriptions_gate;
