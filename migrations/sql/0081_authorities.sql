ALTER TABLE webhook_subscriptions ADD COLUMN certificate_authority text;
