-- The tenants' tokens may be many, so their table stays and takes the others.
LOCK TABLE webhook_api_tokens;
DROP TRIGGER webhook_tenant_tokens_admit ON webhook_tenant_tokens;
ALTER TABLE webhook_tenant_tokens ALTER tenant DROP NOT NULL;
INSERT INTO webhook_tenant_tokens (id, name, secret_hash, role, created_at, expires_at, revoked_at, last_used_at, scopes, created_by, parent_id)
SELECT id, name, secret_hash, role, created_at, expires_at, revoked_at, last_used_at, scopes, created_by, parent_id
  FROM webhook_api_tokens;
DROP TABLE webhook_api_tokens;

ALTER TABLE webhook_tenant_tokens RENAME TO webhook_api_tokens;
ALTER INDEX webhook_tenant_tokens_pkey RENAME TO webhook_api_tokens_pkey;
ALTER INDEX webhook_tenant_tokens_secret_hash_key RENAME TO webhook_api_tokens_secret_hash_key;
ALTER INDEX webhook_tenant_tokens_of RENAME TO webhook_api_tokens_of_tenant;
CREATE TRIGGER webhook_api_tokens_admit BEFORE INSERT ON webhook_api_tokens
    FOR EACH ROW WHEN (NEW.tenant IS NOT NULL) EXECUTE FUNCTION webhook_admit_tenant();

-- An earlier revision needed these two, under the table's former name.
DO $$
DECLARE
    eraser regproc;
BEGIN
    FOREACH eraser IN ARRAY '{webhook_erase_from_audit_log, webhook_erase_from_records}'::regproc[] LOOP
        EXECUTE replace(pg_get_functiondef(eraser), 'webhook_tenant_tokens', 'webhook_api_tokens');
    END LOOP;
END $$;
