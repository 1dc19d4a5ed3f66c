-- For a tenant's search among its own keys.
CREATE INDEX webhook_idempotency_keys_of_tenant ON webhook_tenant_idempotency_keys (tenant, event_id) INCLUDE (key) WHERE tenant <> '';
