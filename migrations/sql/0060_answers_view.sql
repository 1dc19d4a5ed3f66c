CREATE VIEW webhook_answers AS SELECT * FROM webhook_answers WHERE tenant = fencepost_tenant() WITH CHECK OPTION;
GRANT SELECT, INSERT, UPDATE, DELETE ON webhook_answers TO fencepost_tenant;
