-- Only CREATE INDEX statements: the revision runs each on its own, concurrently.

-- A tenant's list of deliveries, and its filters for dead letters, failures and waiting deliveries.
CREATE INDEX webhook_deliveries_of_tenant ON webhook_deliveries (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX webhook_deliveries_dead_of_tenant ON webhook_deliveries (tenant, dead_at, id, last_status, last_error)
    WHERE tenant IS NOT NULL AND dead_at IS NOT NULL;
CREATE INDEX webhook_deliveries_failed_of_tenant ON webhook_deliveries (tenant, id, last_status, last_error)
    WHERE tenant IS NOT NULL AND last_error IS NOT NULL;
CREATE INDEX webhook_deliveries_waiting_of_tenant ON webhook_deliveries (tenant, id)
    WHERE tenant IS NOT NULL AND worker_id IS NULL AND next_attempt_at IS NOT NULL;

-- The claim's walk over tenants and their subscriptions, and its count against a tenant's max_in_flight.
CREATE INDEX webhook_deliveries_due_of_tenant ON webhook_deliveries (tenant, subscription_id, next_attempt_at)
    WHERE tenant IS NOT NULL AND worker_id IS NULL AND next_attempt_at IS NOT NULL;
CREATE INDEX webhook_deliveries_held_of_tenant ON webhook_deliveries (tenant) WHERE tenant IS NOT NULL AND worker_id IS NOT NULL;

-- A tenant's search by the start of an id or key, and its removal.
CREATE INDEX webhook_events_of_tenant ON webhook_events (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX webhook_tenant_idempotency_keys_of ON webhook_tenant_idempotency_keys (tenant, key);

-- Search by the start of a name.
CREATE INDEX webhook_subscriptions_by_prefix ON webhook_subscriptions (lower(name) COLLATE "C") WHERE removed_at IS NULL;
