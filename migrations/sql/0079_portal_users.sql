-- Not user_id, which webhook_note_edit would take for the id of a dashboard's user.
ALTER TABLE webhook_tenant_sessions
    ADD COLUMN host_user text, ADD COLUMN host_user_name text, ADD COLUMN tenant_name text, ADD COLUMN return_url text,
    ADD COLUMN link_hash bytea;

ALTER TABLE webhook_tenants
    ADD COLUMN contacts text[] NOT NULL DEFAULT '{}', ADD COLUMN features text[] NOT NULL DEFAULT '{}', ADD COLUMN told_reason text;
