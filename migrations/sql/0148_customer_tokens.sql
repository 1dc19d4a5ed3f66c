-- The last step puts the tokens without a tenant into this table too.
ALTER TABLE webhook_tenant_tokens ADD CONSTRAINT customer_has_tenant CHECK (role <> 'customer' OR tenant IS NOT NULL);
