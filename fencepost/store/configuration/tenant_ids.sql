-- The rule for a new tenant's id.

-- name: is_existing_tenant
-- A tenant that only has events has no row. One that was removed would be a new one.
SELECT coalesce((SELECT removed_at IS NULL FROM webhook_tenants WHERE id = %(id)s),
                (SELECT true FROM webhook_events WHERE tenant = %(id)s ORDER BY tenant, id LIMIT 1))
