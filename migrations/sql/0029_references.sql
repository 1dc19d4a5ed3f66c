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

-- The filter of a bulk action that version 0.2 cannot run, because it involves a tenant or a reference.
ALTER TABLE webhook_replays ADD COLUMN scope jsonb;
ALTER TABLE webhook_discards ADD COLUMN scope jsonb;
