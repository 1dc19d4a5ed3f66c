-- The second condition lets the planner use the index by tenant.
CREATE VIEW webhook_idempotency_keys AS
SELECT * FROM webhook_idempotency_keys r
 WHERE r.tenant = fencepost_tenant() AND r.tenant <> '' AND (SELECT true FROM webhook_events e WHERE e.id = r.event_id);
