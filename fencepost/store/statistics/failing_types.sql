-- No index has the event type, so this reads the newest deliveries by id.

-- name: delivery_columns
d.id, d.subscription_id, d.event_type COLLATE "C" AS event_type, d.current_state, d.attempt_count, d.last_error,
d.created_at, d.updated_at, d.discarded_at

-- name: sample_types
-- Return a row for each failure streak, and a row without a subscription for each event type's last success.
WITH
t AS MATERIALIZED (SELECT fencepost_uuid7_floor(fencepost_now() - %(lately)s) AS first_id),
-- Also sample the endpoints at which few types fail: one among thousands hardly appears in the newest deliveries.
suspects AS (
    SELECT d.subscription_id
      FROM (SELECT d.subscription_id, d.event_type FROM webhook_deliveries d
             WHERE d.last_error IS NOT NULL AND d.id >= (SELECT first_id FROM t) AND {scope}
             ORDER BY d.id DESC LIMIT %(newest)s) d
     GROUP BY d.subscription_id
    HAVING count(*) >= %(least)s
     ORDER BY count(DISTINCT d.event_type COLLATE "C"), count(*) DESC, d.subscription_id
     LIMIT %(suspects)s
),
sample AS (
    (SELECT {delivery_columns} FROM webhook_deliveries d
      WHERE d.id >= (SELECT first_id FROM t) AND {scope}
      ORDER BY d.id DESC LIMIT %(newest)s)
    UNION
    SELECT d.*
      FROM suspects s
     CROSS JOIN LATERAL (
           -- With BETWEEN, only the subscription's index has this order.
           -- Hiding the limit from the planner avoids a sort.
           SELECT {delivery_columns} FROM webhook_deliveries d
            WHERE d.subscription_id BETWEEN s.subscription_id AND s.subscription_id
            ORDER BY d.subscription_id DESC, d.id DESC
            LIMIT (SELECT %(of_suspects)s / greatest(count(*), 1) FROM suspects)) d
     WHERE d.id >= (SELECT first_id FROM t)
),
outcomes AS MATERIALIZED (
    SELECT d.*, d.current_state = 'DELIVERED' AS has_arrived,
           d.current_state = 'DELIVERED' AND d.attempt_count = 1 AS is_first_try
      FROM sample d
     WHERE (d.current_state = 'DELIVERED' OR d.last_error = ANY (%(errors)s::text[]))
       AND d.discarded_at IS NULL AND NOT {is_own_type(d.event_type)}
),
-- A run is an endpoint's deliveries between two that arrived at the first try.
numbered AS (
    SELECT o.*,
           count(*) FILTER (WHERE o.is_first_try) OVER (PARTITION BY o.subscription_id ORDER BY o.id) AS run,
           count(*) FILTER (WHERE o.is_first_try) OVER (PARTITION BY o.subscription_id) AS last_run,
           max(o.updated_at) FILTER (WHERE o.has_arrived)
               OVER (PARTITION BY o.subscription_id, o.event_type) AS arrived_at
      FROM outcomes o
     WHERE (o.subscription_id IN (SELECT f.subscription_id FROM outcomes f WHERE NOT f.has_arrived)) IS TRUE
),
runs AS (
    SELECT n.*, min(n.event_type) OVER run = max(n.event_type) OVER run AS is_alone,
           bool_and(n.arrived_at IS NULL) OVER run AS has_none_arrived,
           bool_and(n.arrived_at IS NULL OR n.created_at > n.arrived_at) OVER run AS has_none_recovered
      FROM numbered n
     WHERE NOT n.is_first_try AND n.last_run > 0
    WINDOW run AS (PARTITION BY n.subscription_id, n.run)
)
SELECT r.event_type, r.subscription_id, count(*), min(r.created_at), r.arrived_at IS NOT NULL
  FROM runs r
 WHERE NOT r.has_arrived AND (r.arrived_at IS NULL OR r.created_at > r.arrived_at)
 GROUP BY r.event_type, r.subscription_id, r.arrived_at
-- An outage fails all types in a single run, so a type counts only with other evidence. In the order of the conditions:
--   it failed in several runs;
--   it failed in two finished runs whose types have not arrived since;
--   it was the only type of a finished run, or was rejected in a finished run whose types have not arrived since;
--   it was rejected in a run whose types have no success in the sample.
HAVING (count(DISTINCT r.run) >= %(least)s
        OR count(DISTINCT r.run) FILTER (WHERE r.has_none_recovered AND r.run < r.last_run) > 1
        OR bool_or(r.run < r.last_run AND (r.is_alone OR r.has_none_recovered AND r.last_error = 'http_4xx'))
        OR bool_or(r.has_none_arrived AND r.last_error = 'http_4xx'))
   AND (SELECT s.removed_at IS NULL AND r.event_type LIKE ANY ({patterns_in_force})
          FROM webhook_subscriptions s WHERE s.id = r.subscription_id)
UNION ALL
SELECT o.event_type, NULL, 0, max(o.updated_at), true FROM outcomes o WHERE o.has_arrived GROUP BY o.event_type
