-- The name means the tenants' view until that is dropped, and then the table.
DROP VIEW webhook_failing_subscriptions;
DROP TABLE webhook_failing_subscriptions;
