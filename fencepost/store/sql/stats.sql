-- Deliveries of a window of time; of everything, or of one subscription. Like the rollups, without test events and alerts.

-- name: of_all
d.event_type NOT LIKE 'fencepost.%%'

-- name: of_one
d.subscription_id = %(sub)s AND d.event_type NOT LIKE 'fencepost.%%'

-- name: count_made
-- Those that were made in the window, as they stand now. Ids carry the time: an index range.
SELECT d.current_state, count(*)
  FROM webhook_deliveries d
 WHERE d.id >= fencepost_uuid7_floor(%(since)s) AND d.created_at >= %(since)s
   AND d.id < fencepost_uuid7_floor(%(until)s + interval '1 millisecond') AND d.created_at < %(until)s
   AND {scope}
 GROUP BY d.current_state

-- name: count_undelivered
-- The same of whole hours, without those that were delivered, which are most: the others have indexes of their own.
SELECT d.current_state, count(*)
  FROM (SELECT 'DLQ' AS current_state
          FROM webhook_deliveries d
         WHERE d.dead_at >= %(since)s
           AND d.id >= fencepost_uuid7_floor(%(since)s) AND d.id < fencepost_uuid7_floor(%(until)s) AND {scope}
        UNION ALL
        SELECT d.current_state
          FROM webhook_deliveries d
         WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
           AND d.id >= fencepost_uuid7_floor(%(since)s) AND d.id < fencepost_uuid7_floor(%(until)s) AND {scope}
        UNION ALL
        SELECT d.current_state
          FROM webhook_deliveries d
         WHERE d.worker_id IS NOT NULL
           AND d.id >= fencepost_uuid7_floor(%(since)s) AND d.id < fencepost_uuid7_floor(%(until)s) AND {scope}) d
 GROUP BY d.current_state
