-- Reads what verify.py compares between the nodes of a fleet.

-- name: list_tenant_home_nodes
SELECT t.id, coalesce(t.node, (SELECT n.name FROM webhook_nodes n WHERE n.is_owner)) FROM webhook_tenants t

-- name: list_tenants_with_events
-- List the distinct tenants with a skip scan, which takes one index lookup per tenant.
WITH RECURSIVE found AS (
    SELECT min(e.tenant) AS tenant FROM webhook_events e WHERE e.tenant IS NOT NULL
    UNION ALL
    SELECT (SELECT min(e.tenant) FROM webhook_events e WHERE e.tenant > f.tenant) FROM found f
     WHERE f.tenant IS NOT NULL
)
SELECT tenant FROM found WHERE tenant IS NOT NULL

-- name: hash_rows
SELECT {key}::text, sha256(convert_to(ROW({columns})::text, 'UTF8')) FROM {table}

-- name: list_subscriptions_with_pending_reports
SELECT id::text FROM webhook_reports WHERE relation = 'webhook_subscriptions'
