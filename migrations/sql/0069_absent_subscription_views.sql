CREATE VIEW webhook_absent_subscriptions AS SELECT * FROM webhook_absent_subscriptions WHERE tenant = fencepost_tenant();
GRANT SELECT ON webhook_absent_subscriptions TO fencepost_tenant;
