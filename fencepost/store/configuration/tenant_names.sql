-- Tenants' names.

-- name: read_tenant_names
SELECT id, name FROM webhook_tenants WHERE id = ANY (%(ids)s) AND name IS NOT NULL

-- name: find_tenants_named
SELECT id FROM webhook_tenants WHERE lower(name) COLLATE "C" = lower(%(name)s) AND name IS NOT NULL ORDER BY id LIMIT %(limit)s
