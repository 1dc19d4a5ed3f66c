ALTER TABLE webhook_reference_hashes
    DROP CONSTRAINT webhook_reference_hashes_pkey,
    ADD CONSTRAINT webhook_reference_hashes_pkey PRIMARY KEY USING INDEX webhook_reference_hashes_by_event;
DROP INDEX webhook_reference_hashes_of_event, webhook_reference_hashes_of_tenant, webhook_tenant_idempotency_keys_of;
