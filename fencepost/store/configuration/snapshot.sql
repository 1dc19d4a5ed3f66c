-- The statements that only `fencepost apply` and `fencepost export` need.

-- name: raise_timeouts
-- Raise the timeouts, because another `fencepost apply` may hold the advisory lock that serializes them,
-- and working out the changes for a large file takes a while.
SELECT set_config(name, '2min', true)
  FROM unnest(ARRAY['lock_timeout', 'statement_timeout', 'idle_in_transaction_session_timeout']) AS name

-- name: take_config_apply_lock
SELECT pg_advisory_xact_lock(hashtextextended('fencepost apply ' || current_schema(), 0))

-- name: read_all_tenant_settings
SELECT id, CASE WHEN is_name_fixed THEN name END AS name,
       max_in_flight, rate_limit_per_second, max_endpoints, contacts, features, paused_reason IS NOT NULL AS paused
  FROM webhook_tenants
 WHERE removed_at IS NULL
   AND (num_nonnulls(max_in_flight, rate_limit_per_second, max_endpoints, paused_reason) > 0
        OR contacts || features <> '{}' OR is_name_fixed)
 ORDER BY id

-- name: read_removed_tenant_ids
SELECT id FROM webhook_tenants WHERE removed_at IS NOT NULL

-- name: read_removed_managed_ids
SELECT id::text FROM webhook_subscriptions WHERE managed AND removed_at IS NOT NULL AND id::text = ANY (%(ids)s)

-- name: list_rotating_ids
SELECT DISTINCT s.id
  FROM webhook_signing_secrets k JOIN webhook_subscriptions s ON s.id = k.subscription_id
 WHERE k.expires_at > fencepost_now() AND s.removed_at IS NULL AND (%(tenant)s::text IS NULL OR s.tenant = %(tenant)s)
 ORDER BY s.id

-- name: list_tenants_with_portal_contacts
SELECT id FROM webhook_tenants
 WHERE portal_contacts <> jsonb_build_object() AND (%(tenant)s::text IS NULL OR id = %(tenant)s)
 ORDER BY id

-- name: count_unsent_deliveries
SELECT s.id,
       (SELECT count(*) FROM (SELECT FROM webhook_deliveries d
                               WHERE d.subscription_id = s.id AND {is_waiting} LIMIT %(maximum)s) d),
       (SELECT count(*) FROM (SELECT FROM webhook_deliveries d
                               WHERE d.subscription_id = s.id AND {is_undiscarded_dead_letter} LIMIT %(maximum)s) d)
  FROM unnest(%(ids)s::uuid[]) AS s(id)
