-- Reads incidents. A row without opened_at tracks failures that have not reached the threshold for an incident.

-- name: get_incident
SELECT {columns} FROM webhook_incidents i WHERE i.id = %(id)s AND i.opened_at IS NOT NULL

-- name: list_incidents
SELECT {columns} FROM webhook_incidents i
 WHERE i.opened_at IS NOT NULL AND {conditions} AND {keyset}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: everything
true

-- name: sub
i.subscription_id = %(sub)s

-- name: tenant
i.tenant = %(tenant)s

-- name: since
-- An incident's id contains began_at to the millisecond: the first condition uses the index, the second is exact.
i.id >= fencepost_uuid7_floor(%(since)s) AND i.began_at >= %(since)s

-- name: until
i.id < fencepost_uuid7_floor(%(until)s + interval '1 millisecond') AND i.began_at < %(until)s

-- name: unsettled
i.settled_at IS NULL

-- name: stalled
i.settled_at IS NULL AND (i.recovered_at IS NOT NULL OR i.paused_at IS NOT NULL)
AND (SELECT s.removed_at IS NULL FROM webhook_subscriptions s WHERE s.id = i.subscription_id)

-- name: read_steps
SELECT s.incident_id, s.at, s.kind, s.note FROM webhook_incident_steps s WHERE s.incident_id = %(id)s ORDER BY s.at

-- name: count
(SELECT count(*) FROM (SELECT FROM webhook_deliveries d WHERE {conditions} LIMIT %(maximum)s) d)

-- name: read_account
-- All counts are in one statement, so that a delivery that changes state meanwhile is counted once.
SELECT {arrived} AS arrived, least({queued} + {held}, %(maximum)s) AS waiting, {dead} AS dead, {discarded} AS discarded

-- name: read_failure
SELECT f.delivery_id, f.created_at AS at, f.http_status_code AS status, f.detail ->> 'class' AS error, f.error_message AS message,
       (SELECT (a.detail ->> 'attempt')::integer FROM webhook_delivery_attempts a
         WHERE a.delivery_id = f.delivery_id AND a.seq = f.seq - 1 AND a.state = 'ATTEMPTED') AS attempt
  FROM webhook_delivery_attempts f
 WHERE f.delivery_id = %(delivery_id)s AND f.seq = %(seq)s AND f.state = 'FAILED'

-- name: list_replays
-- The bound on the id lets the planner use the primary key: a replay's id contains the time when it was drafted, and the replay
-- starts within minutes of that.
SELECT r.id FROM webhook_replays r
 WHERE r.id >= fencepost_uuid7_floor(%(since)s - interval '1 hour')
   AND r.started_at BETWEEN %(since)s AND coalesce(%(until)s::timestamptz, 'infinity')
   AND (SELECT true FROM webhook_replay_parts p WHERE p.replay_id = r.id AND p.subscription_id = %(sub)s)
 ORDER BY r.id DESC
 LIMIT %(limit)s
