ALTER TABLE webhook_subscriptions ADD COLUMN import_ids text[];
