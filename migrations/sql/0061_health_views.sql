-- Messages are the operator's, and so is a delivery from before the subscription had its tenant.
CREATE VIEW webhook_releases AS
SELECT subscription_id, reason, NULL::text AS message, example_id, seq, due_at, since, noted_at
  FROM webhook_releases h WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = h.example_id);
CREATE VIEW webhook_recoveries AS
SELECT * FROM webhook_recoveries r WHERE (SELECT true FROM webhook_subscriptions s WHERE s.id = r.subscription_id);
CREATE VIEW webhook_queue_heads AS
SELECT * FROM webhook_queue_heads h WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = h.id);
CREATE VIEW webhook_obstacles AS
SELECT tenant, reason, NULL::text AS message FROM webhook_obstacles WHERE fencepost_tenant() = coalesce(tenant, fencepost_tenant());
CREATE VIEW webhook_set_aside AS
SELECT step, id, since, refused_at, '' AS error FROM webhook_set_aside r
 WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = r.id) OR (SELECT true FROM webhook_events e WHERE e.id = r.id);
GRANT SELECT ON webhook_releases, webhook_recoveries, webhook_queue_heads, webhook_obstacles, webhook_set_aside TO fencepost_tenant;
