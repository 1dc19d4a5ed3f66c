DROP VIEW webhook_idempotency_keys;
