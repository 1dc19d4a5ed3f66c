-- A publisher reads the settings before it calls fencepost_take_key. So none is inside the old one, which
-- would look for a key without a tenant among all keys.
LOCK webhook_publish_settings, webhook_idempotency_keys, webhook_tenant_idempotency_keys;
