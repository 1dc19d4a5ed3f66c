DROP VIEW webhook_dead_groups;
CREATE VIEW webhook_dead_groups AS
SELECT * FROM webhook_dead_groups
 WHERE subscription_id IN (SELECT id FROM webhook_subscriptions)
   AND NOT EXISTS (SELECT FROM webhook_subscriptions WHERE tenant_since IS NOT NULL);
