ALTER TABLE webhook_deliveries DROP CONSTRAINT IF EXISTS state_known;
ALTER TABLE webhook_deliveries
    ADD CONSTRAINT state_known CHECK (current_state IN ('ATTEMPTED', 'DELIVERED', 'DLQ', 'ENCRYPTED', 'LEASED', 'RECEIVED', 'RETRIED'));
ALTER TABLE webhook_deliveries DROP CONSTRAINT IF EXISTS held_has_lease;
ALTER TABLE webhook_deliveries
    ADD CONSTRAINT held_has_lease CHECK ((current_state IN ('ATTEMPTED', 'LEASED')) = (worker_id IS NOT NULL) AND (worker_id IS NULL) = (lease_expires_at IS NULL));
ALTER TABLE webhook_deliveries DROP CONSTRAINT IF EXISTS unfinished_has_due;
ALTER TABLE webhook_deliveries
    ADD CONSTRAINT unfinished_has_due CHECK ((current_state IN ('ATTEMPTED', 'ENCRYPTED', 'LEASED', 'RETRIED')) = (next_attempt_at IS NOT NULL));
ALTER TABLE webhook_deliveries DROP CONSTRAINT IF EXISTS dead_says_why;
ALTER TABLE webhook_deliveries
    ADD CONSTRAINT dead_says_why CHECK ((current_state = 'DLQ') = (dead_at IS NOT NULL) AND (dead_at IS NULL) = (dead_reason IS NULL));
ALTER TABLE webhook_delivery_attempts DROP CONSTRAINT IF EXISTS trail_state_known;
ALTER TABLE webhook_delivery_attempts
    ADD CONSTRAINT trail_state_known CHECK (state IN ('ATTEMPTED', 'DELIVERED', 'DISCARDED', 'DLQ', 'ENCRYPTED', 'FAILED', 'LEASED', 'LEASE_EXPIRED', 'RECEIVED', 'RELEASED', 'REPLAYED', 'RETRIED', 'WITHDRAWN'));
