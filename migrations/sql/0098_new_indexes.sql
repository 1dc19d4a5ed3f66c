-- An insert at a random place of a large index writes a whole page to the WAL. Each table keeps one such index, for the search.

-- A tenant's keys, for moves and for a search by prefix.
CREATE INDEX webhook_tenant_idempotency_keys_of_tenant ON webhook_tenant_idempotency_keys (tenant, event_id) INCLUDE (key);

-- The search, with a tenant or without.
CREATE INDEX webhook_reference_hashes_search ON webhook_reference_hashes (hash, tenant, event_id);

-- The next primary key, which also finds an event's hashes.
CREATE UNIQUE INDEX webhook_reference_hashes_by_event ON webhook_reference_hashes (event_id, hash);
