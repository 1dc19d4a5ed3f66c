-- Only CREATE INDEX statements: the revision runs each on its own, concurrently.

-- The claim's search by due time, for a tenant with many subscriptions that have nothing due. No other query says
-- isfinite, so stale statistics cannot make one choose this index.
CREATE INDEX webhook_deliveries_next_of_tenant ON webhook_deliveries (tenant, next_attempt_at)
    WHERE tenant IS NOT NULL AND worker_id IS NULL AND isfinite(next_attempt_at);

-- The fan-out's search for alerts among held events.
CREATE INDEX webhook_events_own ON webhook_events (id) WHERE tenant IS NULL AND event_type LIKE 'fencepost.%';
