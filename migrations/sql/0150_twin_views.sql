DROP VIEW webhook_outboxes;
DROP VIEW webhook_tenant_idempotency_keys;
