-- name: read_oldest_event
-- The lowest id is the oldest event, unless transactions committed out of order.
-- Our own events do not count, so that one alert cannot cause another.
SELECT o.created_at, o.event_id
  FROM webhook_outboxes o
 WHERE (SELECT {is_own_type(e.event_type)} FROM webhook_events e WHERE e.id = o.event_id) IS NOT TRUE
 ORDER BY o.id
 LIMIT 1

-- name: read_oldest_lease_expiry
SELECT min(lease_expires_at) FROM webhook_deliveries WHERE worker_id IS NOT NULL AND lease_expires_at < fencepost_now()
