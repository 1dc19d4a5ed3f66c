-- Version 0.2 would take a bound token or session for an unbound one, so they are in tables that it does not read.
-- Both tables of tokens have the same columns, for the same statements.
ALTER TABLE webhook_api_tokens ADD COLUMN tenant text COLLATE "C";
CREATE TABLE webhook_tenant_tokens (LIKE webhook_api_tokens INCLUDING ALL);
ALTER TABLE webhook_tenant_tokens ALTER COLUMN tenant SET NOT NULL;
ALTER TABLE webhook_api_tokens ADD CONSTRAINT token_is_unbound CHECK (tenant IS NULL);

-- A row begins as a login link. Using the link replaces the hash and makes it a session.
CREATE TABLE webhook_tenant_sessions (
    token_hash bytea PRIMARY KEY,
    id         uuid NOT NULL DEFAULT gen_random_uuid(),
    tenant     text COLLATE "C" NOT NULL,
    role       text NOT NULL CONSTRAINT role_known CHECK (role IN ('viewer', 'operator', 'admin')),
    opened_at  timestamptz,
    expires_at timestamptz NOT NULL
);

-- A tenant's list of tokens, and its removal.
CREATE INDEX webhook_tenant_tokens_of ON webhook_tenant_tokens (tenant, id);
CREATE INDEX webhook_tenant_sessions_of ON webhook_tenant_sessions (tenant);
-- Deleting what has expired.
CREATE INDEX webhook_tenant_sessions_expiry ON webhook_tenant_sessions (expires_at);

-- Skips the row if its tenant was removed. A concurrent removal waits for the lock, and then finds the row.
CREATE FUNCTION webhook_admit_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
    PERFORM FROM webhook_tenants t WHERE t.id = NEW.tenant AND t.removed_at IS NULL FOR SHARE;
    RETURN CASE WHEN FOUND THEN NEW END;
END $$;
REVOKE ALL ON FUNCTION webhook_admit_tenant() FROM PUBLIC;

CREATE TRIGGER webhook_tenant_tokens_admit BEFORE INSERT ON webhook_tenant_tokens
    FOR EACH ROW EXECUTE FUNCTION webhook_admit_tenant();
CREATE TRIGGER webhook_tenant_sessions_admit BEFORE INSERT ON webhook_tenant_sessions
    FOR EACH ROW EXECUTE FUNCTION webhook_admit_tenant();

GRANT SELECT, INSERT, UPDATE, DELETE ON webhook_tenant_tokens, webhook_tenant_sessions TO fencepost_dashboard;
