-- Every capped read has an ORDER BY that matches an index; without it the planner may scan the table.

-- name: count_unfinished_deliveries
SELECT (SELECT count(*)
          FROM (SELECT FROM webhook_deliveries d
                 WHERE {is_waiting} AND {scope}
                 ORDER BY d.subscription_id, d.{lane}, d.next_attempt_at
                 LIMIT %(maximum)s) c)
     + (SELECT count(*)
          FROM (SELECT FROM webhook_deliveries d
                 WHERE d.worker_id IS NOT NULL AND {scope}
                 ORDER BY d.subscription_id, d.id
                 LIMIT %(maximum)s) c)

-- name: list_overdue_deliveries
-- The N most overdue deliveries are in the N lanes whose first deliveries are most overdue,
-- so only those lanes are read.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
lane AS ({lanes}),
head AS MATERIALIZED (
    SELECT l.subscription_id, l.lane, t.now
      FROM lane l
     CROSS JOIN t
     CROSS JOIN LATERAL ({due_deliveries_subquery} LIMIT 1) d
     WHERE (SELECT {is_sending_paused}
              FROM webhook_subscriptions s
             WHERE s.id = l.subscription_id AND s.removed_at IS NULL) IS NOT TRUE
       AND {lane_condition}
     ORDER BY d.next_attempt_at
     LIMIT %(limit)s
)
SELECT d.*
  FROM head l
 CROSS JOIN t
 CROSS JOIN LATERAL ({due_deliveries_subquery} LIMIT %(limit)s) d
 ORDER BY d.next_attempt_at, d.id
 LIMIT %(limit)s

-- name: due_deliveries_subquery
SELECT d.id, d.subscription_id, d.tenant, d.event_type, d.attempt_count, d.next_attempt_at
  FROM webhook_deliveries d
 WHERE {is_waiting}
   AND d.subscription_id = l.subscription_id AND d.{lane} = l.lane AND d.next_attempt_at <= t.now
   AND (NOT %(is_live)s OR NOT {is_own_type(d.event_type)})
 ORDER BY d.next_attempt_at

-- name: is_live_lane
l.lane = 0 AND (SELECT {is_paced_by_customer} FROM webhook_subscriptions s WHERE s.id = l.subscription_id) IS NOT TRUE
