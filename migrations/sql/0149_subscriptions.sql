-- For webhook_shared_subscribers and webhook_recipients. A tenant's own subscriptions are found by their tenant.
-- No other index spells "belongs to no single tenant" like this, so no other can serve those queries' condition.
CREATE INDEX webhook_subscriptions_shared_exact ON webhook_subscriptions USING gin (next_patterns) WITH (fastupdate = off)
    WHERE (tenant <> '*') IS NOT TRUE AND removed_at IS NULL AND next_state <> 'off';
CREATE INDEX webhook_subscriptions_shared_wild ON webhook_subscriptions (id)
    WHERE (tenant <> '*') IS NOT TRUE AND removed_at IS NULL AND next_state <> 'off' AND fencepost_has_wildcard(next_patterns);
CREATE INDEX webhook_subscriptions_shared_retyped ON webhook_subscriptions (types_since)
    WHERE (tenant <> '*') IS NOT TRUE AND types_since IS NOT NULL;

-- For the list of paused subscriptions, and for the alerts and notices about them.
CREATE INDEX webhook_subscriptions_stopped ON webhook_subscriptions (name, id)
    WHERE next_state IN ('paused', 'off') AND removed_at IS NULL;
