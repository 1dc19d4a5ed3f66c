-- For the lists' filter by metadata.
CREATE INDEX webhook_subscriptions_by_metadata ON webhook_subscriptions USING gin (metadata jsonb_path_ops);
