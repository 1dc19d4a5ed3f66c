-- Finds the subscriptions and types that have deferred deliveries, and for a probe the tried or untried ones of a type.
CREATE INDEX webhook_deliveries_deferred ON webhook_deliveries (deferred_for, subscription_id, event_type COLLATE "C", (last_error IS NOT NULL), deferred_from) WHERE deferred_from IS NOT NULL AND next_attempt_at = deferred_until AND worker_id IS NULL;
