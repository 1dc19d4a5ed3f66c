ALTER TABLE webhook_tenants DROP node, DROP former_nodes, DROP told_reason;
ALTER TABLE webhook_subscriptions DROP needs_revision, DROP tenant_patterns, DROP old_patterns, DROP old_former_types, DROP old_state;
ALTER TABLE webhook_replays DROP nodes, DROP recent;
ALTER TABLE webhook_replay_parts DROP fraction;
ALTER TABLE webhook_discards DROP nodes;
ALTER TABLE webhook_environment DROP is_open;
UPDATE webhook_environment SET names = array_remove(names, '') WHERE names <> '{""}';
DROP FUNCTION webhook_worker_revisions;
DROP VIEW webhook_set_aside CASCADE;

-- A running dashboard of 0.8.0 reads serves_from only when a column is missing. So each credential's hash gets one new
-- name, and that dashboard answers 503 as soon as it looks up a token or a session.
ALTER TABLE webhook_api_tokens RENAME secret_hash TO credential_hash;
ALTER TABLE webhook_sessions RENAME token_hash TO credential_hash;
ALTER TABLE webhook_tenant_sessions RENAME token_hash TO credential_hash;
ALTER TABLE webhook_login_links RENAME token_hash TO credential_hash;

UPDATE fencepost_schema_version SET serves_from = '0150';
