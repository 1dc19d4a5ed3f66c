-- Every tenant sees the whole catalogue.
CREATE VIEW webhook_event_types AS SELECT * FROM webhook_event_types;
GRANT SELECT ON webhook_event_types TO fencepost_tenant;
