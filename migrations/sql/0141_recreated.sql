-- Earlier releases gave a tenant a new created_at when they created it again.
UPDATE webhook_tenants t SET recreated_at = t.created_at
  FROM webhook_removals r
 WHERE r.tenant = t.id AND t.removed_at IS NULL AND t.recreated_at IS DISTINCT FROM t.created_at;
