CREATE TABLE webhook_source_erasures (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    source text COLLATE "C" NOT NULL,
    tenant text COLLATE "C",
    event uuid,
    idempotency_key text,
    queued_at timestamptz NOT NULL DEFAULT fencepost_now()
);
-- For a relay's next erasures, and for the sources that a tenant waits for.
CREATE INDEX webhook_source_erasures_of_source ON webhook_source_erasures (source, tenant);

CREATE FUNCTION webhook_queue_source_erasure() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
BEGIN
    IF TG_TABLE_NAME = 'webhook_tenants' THEN
        INSERT INTO webhook_source_erasures (source, tenant) SELECT s.name, NEW.id FROM webhook_sources s;
    ELSIF NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.event_id = NEW.id) THEN   -- or its tenant's entry covers it
        -- Any source may keep a row that repeats a key. A node knows the event's own source by name, and the others by id.
        INSERT INTO webhook_source_erasures (source, tenant, event, idempotency_key)
        SELECT s.source, NEW.tenant, NEW.id, OLD.idempotency_key
          FROM (SELECT substring(NEW.node FROM '[a-z0-9_-]*$') WHERE NEW.relayed_at IS NOT NULL
                UNION ALL
                SELECT m.source_id::text FROM webhook_source_marks m WHERE OLD.idempotency_key <> NEW.id::text) s(source);
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_events_sources AFTER UPDATE OF erased_at ON webhook_events FOR EACH ROW
    WHEN (NEW.erased_at IS NOT NULL AND OLD.erased_at IS NULL)
    EXECUTE FUNCTION webhook_queue_source_erasure();
CREATE TRIGGER webhook_tenants_sources AFTER UPDATE OF removed_at ON webhook_tenants FOR EACH ROW
    WHEN (NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL)
    EXECUTE FUNCTION webhook_queue_source_erasure();

-- Earlier removals, as far as a source may still have their rows.
INSERT INTO webhook_source_erasures (source, tenant)
SELECT s.name, t.id FROM webhook_sources s
  JOIN webhook_tenants t ON t.removed_at > coalesce(s.caught_up_at, s.created_at) - make_interval(secs => s.keep_seconds);
