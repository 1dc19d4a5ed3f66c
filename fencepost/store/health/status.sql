-- name: read_oldest_event
-- The lowest id is the oldest event, unless transactions committed out of order.
-- Our own events do not count, so that one alert cannot cause another.
SELECT o.created_at, o.event_id
  FROM webhook_tenant_outbox o
 WHERE (SELECT {is_own_type(e.event_type)} FROM webhook_events e WHERE e.id = o.event_id) IS NOT TRUE
 ORDER BY o.id
 LIMIT 1

-- name: read_oldest_lease_expiry
SELECT min(lease_expires_at) FROM webhook_deliveries WHERE worker_id IS NOT NULL AND lease_expires_at < fencepost_now()

-- name: list_expiring_tokens
-- A token is announced in the last third of its life at the earliest. One of a week or less is meant to expire.
SELECT id, name, expires_at, expires_at <= t.now AS is_expired
  FROM webhook_api_tokens CROSS JOIN {now_subquery} t
 WHERE tenant IS NULL AND revoked_at IS NULL AND last_used_at > t.now - interval '7 days'
   AND expires_at - created_at >= interval '8 days'
   AND expires_at - t.now <= least(%(warning)s, (expires_at - created_at) / 3)
 ORDER BY expires_at, id
