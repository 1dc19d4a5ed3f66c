-- Whose edits this node lacks: a tenant's, '' for none, '*' for all.
CREATE VIEW webhook_tenants_behind AS SELECT DISTINCT tenant FROM webhook_holds;
GRANT SELECT ON webhook_tenants_behind TO fencepost_worker, fencepost_dashboard;
