-- Reads incidents. A row without opened_at tracks failures that have not reached the threshold for an incident.

-- name: get_incident
SELECT {columns} FROM webhook_incidents i WHERE i.id = %(id)s AND i.opened_at IS NOT NULL

-- name: list_incidents
SELECT {columns} FROM webhook_incidents i
 WHERE i.opened_at IS NOT NULL AND {conditions} AND {keyset}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: subscription_condition
i.subscription_id = %(sub)s

-- name: tenant_condition
i.tenant = %(tenant)s

-- name: since_condition
-- An incident's id contains began_at to the millisecond: the first condition uses the index, the second is exact.
i.id >= fencepost_uuid7_floor(%(since)s) AND i.began_at >= %(since)s

-- name: until_condition
i.id < fencepost_uuid7_floor(%(until)s + interval '1 millisecond') AND i.began_at < %(until)s

-- name: lasted_to_condition
(i.settled_at IS NULL OR coalesce(i.recovered_at, i.settled_at) >= %(lasted_to)s)

-- name: is_unsettled
i.settled_at IS NULL

-- name: is_settled
i.settled_at IS NOT NULL

-- name: is_stalled
-- A subscription's unsettled incidents all lack the same events, so only the newest is listed.
i.settled_at IS NULL AND (i.recovered_at IS NOT NULL OR i.paused_at IS NOT NULL)
AND (SELECT s.removed_at IS NULL AND s.state <> 'off'
            AND (i.paused_at IS NOT NULL OR s.off_periods IS NOT NULL OR {lacks_more_than_older})
       FROM webhook_subscriptions s WHERE s.id = i.subscription_id)
AND (SELECT true FROM webhook_incidents n
      WHERE n.subscription_id = i.subscription_id AND n.id > i.id AND n.opened_at IS NOT NULL LIMIT 1) IS NULL

-- name: lacks_more_than_older
(SELECT true FROM webhook_deliveries d WHERE d.subscription_id = s.id AND {is_waiting} LIMIT 1)
OR (SELECT true FROM webhook_deliveries d
     WHERE d.subscription_id = s.id AND d.dead_at >= i.began_at AND (d.discarded_at IS NULL) IS TRUE
     ORDER BY d.dead_at LIMIT 1)

-- name: count_open
-- Not from webhook_open_incidents: a tenant's view of that would read every tenant's open incidents.
SELECT count(*)
  FROM (SELECT FROM webhook_incidents i
         WHERE i.opened_at IS NOT NULL AND i.recovered_at IS NULL AND i.closed_at IS NULL
         LIMIT %(maximum)s) i

-- name: read_incident_history
SELECT s.incident_id, s.at, s.kind, s.note FROM webhook_incident_steps s
 WHERE s.incident_id = %(id)s AND s.kind <> 'resent' ORDER BY s.at

-- name: find_newer_open_incident
SELECT i.id FROM webhook_incidents i
 WHERE i.subscription_id = %(sub)s AND i.id > %(id)s AND i.opened_at IS NOT NULL
   AND i.recovered_at IS NULL AND i.settled_at IS NULL
 ORDER BY i.id DESC LIMIT 1

-- name: read_next_request
-- Whether the incident's endpoint is down, and when its next request is due.
SELECT e.incident_id IS NOT NULL,
       (SELECT min(greatest(n.at, fencepost_now()))
          FROM (SELECT d.next_attempt_at
                  FROM (VALUES (0), (1), (2)) AS l(lane)
                 CROSS JOIN LATERAL (
                       SELECT d.next_attempt_at FROM webhook_deliveries d
                        WHERE {is_waiting} AND d.subscription_id = s.id AND d.lane = l.lane AND NOT s.ordered
                        ORDER BY d.next_attempt_at LIMIT 1) d
                UNION ALL
                (SELECT d.next_attempt_at FROM webhook_deliveries d
                  WHERE d.subscription_id = s.id AND d.is_ordered AND d.next_attempt_at IS NOT NULL
                  ORDER BY d.position, d.id LIMIT 1)
                UNION ALL
                (SELECT greatest(d.deferred_from, e.probed_at + %(interval)s) FROM webhook_deliveries d
                  WHERE {is_deferred} AND d.deferred_for = 'endpoint' AND d.subscription_id = s.id
                  ORDER BY d.event_type COLLATE "C" LIMIT 1000)) AS n(at)
         WHERE {is_active} AND NOT {has_paused_tenant})
  FROM webhook_subscriptions s
  LEFT JOIN webhook_down_endpoints e ON e.incident_id = %(id)s
 WHERE s.id = %(sub)s

-- name: read_failed_attempt
SELECT f.delivery_id, f.created_at AS at, f.http_status_code AS status,
       f.detail ->> 'class' AS error, f.error_message AS message,
       (SELECT (a.detail ->> 'attempt')::integer FROM webhook_delivery_attempts a
         WHERE a.delivery_id = f.delivery_id AND a.seq = f.seq - 1 AND a.state = 'ATTEMPTED') AS attempt
  FROM webhook_delivery_attempts f
 WHERE f.delivery_id = %(delivery_id)s AND f.seq = %(seq)s AND f.state = 'FAILED'

-- name: list_related_bulk_replay_ids
-- The bound on the id lets the planner use the primary key:
-- a replay's id contains the time when it was drafted, and the replay starts within minutes of that.
SELECT r.id FROM webhook_replays r
 WHERE r.id >= fencepost_uuid7_floor(%(since)s - interval '1 hour')
   AND r.started_at BETWEEN %(since)s AND coalesce(%(until)s::timestamptz, 'infinity')
   AND (SELECT true FROM webhook_replay_parts p WHERE p.replay_id = r.id AND p.subscription_id = %(sub)s)
 ORDER BY r.id DESC
 LIMIT %(limit)s
