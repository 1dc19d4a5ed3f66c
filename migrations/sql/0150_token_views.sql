DROP VIEW webhook_api_tokens;
ALTER VIEW webhook_tenant_tokens RENAME TO webhook_api_tokens;
