-- Only CREATE INDEX statements: the revision runs each on its own, concurrently.

-- The claim's search by due time, for a tenant with many subscriptions that have nothing due. Written with coalesce,
-- so that stale statistics can neither give that search another index, nor this index to another query.
CREATE INDEX webhook_deliveries_next_of_tenant ON webhook_deliveries (coalesce(tenant, ''), next_attempt_at)
    WHERE coalesce(tenant, '') <> '' AND coalesce(worker_id, '') = '' AND next_attempt_at IS NOT NULL;

-- The fan-out's search for alerts among held events.
CREATE INDEX webhook_events_own ON webhook_events (id) WHERE tenant IS NULL AND event_type LIKE 'fencepost.%';
