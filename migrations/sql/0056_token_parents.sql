-- Version 0.3 does not find a customer's token, because its secret is hashed in another way; see store/people.py.
ALTER TABLE webhook_tenant_tokens
    DROP CONSTRAINT webhook_api_tokens_role_check,
    ADD CONSTRAINT webhook_api_tokens_role_check CHECK (role IN ('viewer', 'operator', 'admin', 'customer')) NOT VALID;

-- Who made a token, as the audit log names them, and the id if that was a token. Version 0.3 sets neither.
ALTER TABLE webhook_api_tokens ADD COLUMN created_by text, ADD COLUMN parent_id uuid;
ALTER TABLE webhook_tenant_tokens ADD COLUMN created_by text, ADD COLUMN parent_id uuid;

-- When the token that made the link expires.
ALTER TABLE webhook_tenant_sessions ADD COLUMN ends_by timestamptz;
