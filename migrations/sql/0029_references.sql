-- Set if fan-out lacked the key that opens the references. A later fan-out hashes them.
ALTER TABLE webhook_references ADD COLUMN retry_at timestamptz;
CREATE INDEX webhook_references_missed ON webhook_references (retry_at) WHERE retry_at IS NOT NULL;

-- Random keys for the hashes, sealed with the payload keyring, so that a rotation changes no hash. There is one, unless
-- a worker could not open it and made another. A search tries them all.
CREATE TABLE webhook_reference_keys (
    id     uuid PRIMARY KEY,
    sealed bytea NOT NULL
);

-- Two rows per reference: for "4711" and for "order:4711". A hash is 16 bytes of HMAC-SHA-256.
CREATE TABLE webhook_reference_hashes (
    hash     uuid NOT NULL,
    event_id uuid NOT NULL CONSTRAINT hash_has_reference REFERENCES webhook_references ON DELETE CASCADE,
    tenant   text COLLATE "C",
    PRIMARY KEY (hash, event_id)
);
-- A tenant's search, however many other tenants use the same reference.
CREATE INDEX webhook_reference_hashes_of_tenant ON webhook_reference_hashes (tenant, hash, event_id) WHERE tenant IS NOT NULL;
-- Erasure and retention.
CREATE INDEX webhook_reference_hashes_of_event ON webhook_reference_hashes (event_id);

GRANT SELECT, INSERT ON webhook_reference_keys, webhook_reference_hashes TO fencepost_worker;
GRANT UPDATE (clear, sealed, retry_at) ON webhook_references TO fencepost_worker;
GRANT SELECT ON webhook_reference_keys, webhook_reference_hashes TO fencepost_dashboard;

-- In a trigger, because version 0.2 also erases events, and knows neither references nor the second outbox.
CREATE FUNCTION webhook_erase_references() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF EXISTS (SELECT FROM webhook_tenant_outbox o WHERE o.event_id = NEW.id) THEN
        RETURN NULL;   -- refused: fan-out would store its payload again
    END IF;
    DELETE FROM webhook_references r WHERE r.event_id = NEW.id;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_erase_references() FROM PUBLIC;
CREATE TRIGGER webhook_events_references BEFORE UPDATE OF erased_at ON webhook_events
    FOR EACH ROW EXECUTE FUNCTION webhook_erase_references();

-- Version 0.2 cannot run a bulk action that involves a tenant or a reference, and its pages fail on a state or filter that
-- they do not know. So it sees one that is paused and matches nothing. We read "scope" and "true_state".
ALTER TABLE webhook_replays
    ADD COLUMN scope jsonb,
    ADD COLUMN is_hidden boolean NOT NULL DEFAULT false,
    ADD COLUMN true_state text NOT NULL GENERATED ALWAYS AS (CASE WHEN is_hidden THEN 'RUNNING' ELSE state END) STORED;
ALTER TABLE webhook_discards
    ADD COLUMN scope jsonb,
    ADD COLUMN is_hidden boolean NOT NULL DEFAULT false,
    ADD COLUMN true_state text NOT NULL GENERATED ALWAYS AS (CASE WHEN is_hidden THEN 'RUNNING' ELSE state END) STORED,
    DROP CONSTRAINT webhook_discards_state_check,
    ADD CONSTRAINT webhook_discards_state_check CHECK (true_state IN ('DRAFT', 'RUNNING', 'CANCELLED', 'DONE', 'FAILED'));

-- The workers' poll.
CREATE INDEX webhook_replays_truly_running ON webhook_replays (id) WHERE true_state = 'RUNNING';
CREATE INDEX webhook_discards_truly_running ON webhook_discards (id) WHERE true_state = 'RUNNING';

CREATE FUNCTION webhook_hide_bulk_action() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.scope IS NULL AND (
           NEW.tenant IS NOT NULL OR NEW.filter ?| ARRAY['tenant', 'ref_hash']
           OR EXISTS (SELECT FROM webhook_tenant_idempotency_keys k WHERE TG_OP = 'INSERT' AND k.key = NEW.filter #>> '{q,0}')) THEN
        -- Naming the tenant tells operators whose deliveries these are, also when they repeat an expired draft.
        NEW.scope := CASE WHEN NEW.tenant IS NULL THEN '{}' ELSE jsonb_build_object('tenant', ARRAY[NEW.tenant]) END || NEW.filter;
        NEW.filter := '{"q": ["(shown and run by newer versions of Fencepost)"]}';
    END IF;
    NEW.is_hidden := NEW.scope IS NOT NULL AND NEW.state = 'RUNNING';
    IF NEW.is_hidden THEN
        NEW.state := 'PAUSED';
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_hide_bulk_action() FROM PUBLIC;

CREATE TRIGGER webhook_replays_hidden BEFORE INSERT OR UPDATE OF state ON webhook_replays
    FOR EACH ROW EXECUTE FUNCTION webhook_hide_bulk_action();
CREATE TRIGGER webhook_discards_hidden BEFORE INSERT OR UPDATE OF state ON webhook_discards
    FOR EACH ROW EXECUTE FUNCTION webhook_hide_bulk_action();
