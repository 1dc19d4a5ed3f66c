-- The functions called here are documented in the migrations.

-- name: expire_events
SELECT events, deliveries, is_over FROM webhook_expire_events(%(keep)s, %(maximum)s::int)

-- name: expire_trail
SELECT webhook_expire_trail(%(keep)s)

-- name: lock_pass
SELECT FROM webhook_retention FOR UPDATE

-- name: skip_event
UPDATE webhook_retention r
   SET last_id = (SELECT e.id FROM webhook_events e WHERE e.id > r.last_id ORDER BY e.id LIMIT 1)
RETURNING r.last_id
