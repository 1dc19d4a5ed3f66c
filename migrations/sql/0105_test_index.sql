-- The claim finds a subscription's unfinished tests, whatever waits before them.
CREATE INDEX webhook_deliveries_tests ON webhook_deliveries (subscription_id, next_attempt_at, id)
 WHERE next_attempt_at IS NOT NULL AND fencepost_is_test(event_type);
