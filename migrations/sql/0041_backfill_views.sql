CREATE VIEW webhook_backfill_events AS SELECT * FROM webhook_backfill_events WHERE tenant = fencepost_tenant();
GRANT SELECT ON webhook_backfill_events TO fencepost_tenant;
