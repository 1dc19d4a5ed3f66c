-- The new subscriptions that this node was told of, and has no copy of yet. Their tenant is '' for none.
CREATE VIEW webhook_absent_subscriptions AS
SELECT h.id, h.tenant
  FROM (SELECT CASE kind WHEN 'subscription' THEN subject::uuid END AS id, tenant FROM webhook_holds WHERE kind = 'subscription') h
 WHERE (SELECT true FROM webhook_subscriptions s WHERE s.id = h.id) IS NULL;
GRANT SELECT ON webhook_absent_subscriptions TO fencepost_worker, fencepost_dashboard;
