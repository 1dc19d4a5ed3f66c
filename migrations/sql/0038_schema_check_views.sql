-- These are for operators. Empty views let a bound request run the same statements.
CREATE VIEW webhook_published_types AS SELECT * FROM webhook_published_types WHERE false;
CREATE VIEW webhook_schema_findings AS SELECT * FROM webhook_schema_findings WHERE false;
GRANT SELECT ON webhook_published_types, webhook_schema_findings TO fencepost_tenant;
