-- The overview and the alerts look for what is paused every few seconds.
CREATE INDEX webhook_subscriptions_paused ON webhook_subscriptions (name, id) WHERE state = 'paused' AND removed_at IS NULL;
CREATE INDEX webhook_tenants_paused ON webhook_tenants (id) WHERE paused_reason IS NOT NULL AND removed_at IS NULL;
