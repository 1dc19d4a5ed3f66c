-- A node's portion of a bulk action in a fleet.

-- name: count_eligible_by_subscription
SELECT subscription_id, eligible FROM webhook_replay_parts WHERE replay_id = %(id)s

-- name: list_distinct_subscription_tenants
SELECT DISTINCT CASE WHEN tenant_since IS NULL THEN nullif(tenant, '*') END FROM webhook_subscriptions
 WHERE id = ANY (%(subs)s)

-- name: store_counts_per_node
-- Stores the other nodes' delivery counts, and sets when this portion's draft really expires.
-- A portion is drafted as already expired, so that it cannot start before it has those counts.
UPDATE {table} SET nodes = %(nodes)s, expires_at = expires_at + %(life)s WHERE id = %(id)s RETURNING {columns}

-- name: set_replay_part_fractions
UPDATE webhook_replay_parts p SET fraction = f.fraction
  FROM unnest(%(subs)s::uuid[], %(fractions)s::double precision[]) AS f(subscription_id, fraction)
 WHERE p.replay_id = %(id)s AND p.subscription_id = f.subscription_id
