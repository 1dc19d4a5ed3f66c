ALTER TABLE webhook_subscriptions ADD CONSTRAINT limit_is_positive CHECK (max_in_flight > 0);
