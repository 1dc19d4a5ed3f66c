-- For webhook_shared_subscribers and webhook_recipients. A tenant's own subscriptions are found by their tenant.
-- The planner does not look inside IS NOT TRUE, so stale statistics cannot make an index of all subscriptions win.
CREATE INDEX webhook_subscriptions_shared_exact ON webhook_subscriptions USING gin (next_patterns) WITH (fastupdate = off)
    WHERE (tenant <> '*' OR removed_at IS NOT NULL OR next_state = 'off') IS NOT TRUE;
CREATE INDEX webhook_subscriptions_shared_wild ON webhook_subscriptions (id)
    WHERE (tenant <> '*' OR removed_at IS NOT NULL OR next_state = 'off') IS NOT TRUE AND fencepost_has_wildcard(next_patterns);
CREATE INDEX webhook_subscriptions_shared_retyped ON webhook_subscriptions (types_since)
    WHERE (tenant <> '*') IS NOT TRUE AND types_since IS NOT NULL;

-- For the list of paused subscriptions, and for the alerts and notices about them.
CREATE INDEX webhook_subscriptions_stopped ON webhook_subscriptions (name, id)
    WHERE next_state IN ('paused', 'off') AND removed_at IS NULL;

-- For webhook_has_app_subscriber. With removed_at in its query, stale statistics could make a larger index win.
CREATE INDEX webhook_subscriptions_of_app ON webhook_subscriptions (id) WHERE fencepost_names_app_events(event_types);
