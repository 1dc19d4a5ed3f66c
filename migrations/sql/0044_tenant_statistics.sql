-- A subscription implies its tenant. Otherwise the planner multiplies their selectivities and intersects both indexes whole.
CREATE STATISTICS webhook_deliveries_owner (dependencies) ON subscription_id, tenant FROM webhook_deliveries;
