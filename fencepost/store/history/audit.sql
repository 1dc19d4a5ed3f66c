-- The audit log.

-- name: write_audit_entry
INSERT INTO webhook_operator_actions (actor, action, target, params, affected, outcome, request_id, address, tenant)
VALUES (%(actor)s, %(action)s, %(target)s, %(params)s, %(affected)s, %(outcome)s, %(request_id)s, %(address)s,
        coalesce(fencepost_tenant(), %(tenant)s))

-- name: list_actions
SELECT id, actor, action, target, params, affected, outcome, request_id, address, created_at, tenant
  FROM webhook_operator_actions
 WHERE {keyset} AND {conditions}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: actor_condition
-- The whole actor, or a part of the name that follows its kind.
(actor = %(actor)s OR strpos(lower(substr(actor, strpos(actor, ' ') + 1)), lower(%(actor)s)) > 0)

-- name: action_condition
(action = %(action)s OR starts_with(action, %(action)s || '.'))

-- name: target_condition
target = %(target)s

-- name: named_target_condition
-- The target itself, or the tenant or subscription that pages show with this name.
target = ANY (ARRAY(
    SELECT %(target)s::text
    UNION ALL
    SELECT t.id::text COLLATE "default" FROM webhook_tenants t WHERE lower(t.name) = lower(%(target)s)
    UNION ALL
    SELECT s.id::text FROM webhook_subscriptions s LEFT JOIN webhook_tenants t ON t.id = s.tenant
     WHERE lower(%(target)s) IN (lower(s.name), lower(t.name || '/' || s.name), lower(s.tenant || '/' || s.name))))

-- name: outcome_condition
outcome = %(outcome)s

-- name: since_condition
created_at >= coalesce(%(since_at)s::timestamptz, fencepost_now() - %(since_ago)s::interval)

-- name: until_condition
created_at < coalesce(%(until_at)s::timestamptz, fencepost_now() - %(until_ago)s::interval)

-- name: lock_replay_rate_limit
SELECT pg_advisory_xact_lock(hashtextextended('webhook_replays ' || %(tenant)s, 0))

-- name: read_replay_rate_limit_wait
SELECT created_at + interval '1 hour' - fencepost_now()
  FROM webhook_operator_actions
 WHERE tenant = %(tenant)s AND action IN ('delivery.replay', 'replay.start') AND outcome = 'done'
   AND created_at > fencepost_now() - interval '1 hour'
 ORDER BY created_at DESC
OFFSET %(maximum)s LIMIT 1
