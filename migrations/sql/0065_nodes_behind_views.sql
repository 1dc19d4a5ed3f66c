CREATE VIEW webhook_tenants_behind AS
SELECT * FROM webhook_tenants_behind WHERE fencepost_tenant() = CASE tenant WHEN '*' THEN fencepost_tenant() ELSE tenant END;
GRANT SELECT ON webhook_tenants_behind TO fencepost_tenant;
