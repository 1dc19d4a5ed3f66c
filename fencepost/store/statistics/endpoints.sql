-- Endpoints' last responses and failures. Every capped scan has an ORDER BY that matches an index; without it the
-- planner may scan the table.

-- name: list_tenants_of_subscriptions
SELECT s.tenant
  FROM unnest(%(subs)s::uuid[]) WITH ORDINALITY AS o(id, place)
  JOIN webhook_subscriptions s ON s.id = o.id
 WHERE s.tenant <> '*'
 GROUP BY s.tenant
 ORDER BY min(o.place)

-- name: read_last_failures
-- Failure time is not indexed, so search the newest failed deliveries and the newest dead letter.
SELECT o.id, f.delivery_id, f.attempt, f.status, f.error, f.at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (
       SELECT d.id AS delivery_id, d.attempt_count AS attempt, d.last_status AS status,
              d.last_error AS error, coalesce(d.dead_at, d.updated_at) AS at
         FROM ((SELECT d.*
                  FROM webhook_deliveries d
                 WHERE d.last_error IS NOT NULL AND d.subscription_id = o.id
                 ORDER BY d.id DESC
                 LIMIT %(newest)s)
               UNION ALL
               (SELECT d.*
                  FROM webhook_deliveries d
                 WHERE d.dead_at IS NOT NULL AND d.subscription_id = o.id AND NOT fencepost_is_test(d.event_type)
                 ORDER BY d.dead_at DESC
                 LIMIT 1)) d
        WHERE d.last_error IS NOT NULL AND d.current_state IN ('RETRIED', 'DLQ') AND NOT fencepost_is_test(d.event_type)
          AND d.attempt_count > d.budget_start      -- ignore failures from before a replay
        ORDER BY coalesce(d.dead_at, d.updated_at) DESC, d.dead_at IS NULL, d.id DESC
        LIMIT 1) f

-- name: read_subscription_health
-- The time of the last response is not indexed, so search the newest deliveries.
-- While the endpoint fails, those may all be unsent, so also check the newest failed delivery.
SELECT s.id, CASE WHEN {is_paused_or_off} THEN s.paused_at END AS paused_at, n.paused_at AS tenant_paused_at,
       f.began_at AS failing_since, a.id AS delivery_id, a.last_status AS status, a.updated_at AS at,
       a.last_error AS error, s.updated_at AS changed_at
  FROM webhook_subscriptions s
  LEFT JOIN webhook_tenants n ON n.id = s.tenant AND {is_tenant_paused}
  LEFT JOIN webhook_open_incidents f ON f.subscription_id = s.id
  LEFT JOIN LATERAL (
       SELECT d.*
         FROM ((SELECT d.* FROM webhook_deliveries d WHERE d.subscription_id = s.id ORDER BY d.id DESC LIMIT %(newest)s)
               UNION ALL
               (SELECT d.* FROM webhook_deliveries d
                 WHERE d.subscription_id = s.id AND d.last_error IS NOT NULL AND f.began_at IS NOT NULL
                   AND NOT fencepost_is_test(d.event_type)
                 ORDER BY d.id DESC LIMIT 1)) d
        WHERE d.current_state IN ('DELIVERED', 'RETRIED', 'DLQ')
          AND d.attempt_count > d.budget_start AND d.discarded_at IS NULL
          AND NOT fencepost_is_test(d.event_type)
        ORDER BY d.updated_at DESC, d.id DESC
        LIMIT 1) a ON true
 WHERE s.id = ANY (%(subs)s)

-- name: read_failure_streaks
-- The time of the last success is not indexed.
-- It is exact if the success is among the newest deliveries, or the latest incident has seen it, as during a replay.
-- Otherwise the rollups give its minute or hour.
SELECT o.id, f.began_at AS failing_since,
       greatest(recent.at, (
           SELECT i.last_success_at FROM webhook_incidents i WHERE i.subscription_id = o.id ORDER BY i.id DESC LIMIT 1), (
           SELECT max(r.starts_at)
             FROM unnest(ARRAY[1, 60]) AS l(minutes)
            CROSS JOIN LATERAL (
                  SELECT r.starts_at
                    FROM (SELECT r.starts_at, r.delivered FROM webhook_rollups r
                           WHERE r.subscription_id = o.id AND r.minutes = l.minutes
                             AND r.starts_at > coalesce(recent.at, '-infinity')
                           ORDER BY r.starts_at DESC LIMIT %(rollups)s) r
                   WHERE r.delivered > 0
                   ORDER BY r.starts_at DESC LIMIT 1) r)) AS last_success_at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
  LEFT JOIN LATERAL (SELECT f.began_at FROM webhook_open_incidents f WHERE f.subscription_id = o.id OFFSET 0) f ON true
 CROSS JOIN LATERAL (
       SELECT max(d.updated_at) AS at
         FROM (SELECT d.updated_at
                 FROM (SELECT d.updated_at, d.current_state, d.event_type FROM webhook_deliveries d
                        WHERE d.subscription_id = o.id ORDER BY d.id DESC LIMIT %(newest)s) d
                WHERE d.current_state = 'DELIVERED' AND NOT fencepost_is_test(d.event_type)
                LIMIT %(successes)s) d) recent

-- name: count_retrying_by_error
-- Group the deliveries that are being retried by subscription and error.
-- Search all waiting deliveries if there are few, and otherwise the newest failed ones.
-- Failures from before a replay are ignored.
-- Errors on the worker's side (local_error) and expired leases always count, because they may have used no attempt.
WITH
waiting AS MATERIALIZED (
    SELECT d.* FROM webhook_deliveries d
     WHERE {is_waiting} AND {indexed}
     ORDER BY d.subscription_id, d.lane, d.next_attempt_at
     LIMIT %(newest)s
),
failed AS MATERIALIZED (
    SELECT * FROM waiting WHERE last_error IS NOT NULL AND (SELECT count(*) FROM waiting) < %(newest)s
    UNION ALL
    SELECT * FROM (SELECT d.* FROM webhook_deliveries d
                    WHERE d.last_error IS NOT NULL AND {indexed} ORDER BY d.id DESC LIMIT %(newest)s) d
     WHERE (SELECT count(*) FROM waiting) = %(newest)s
)
SELECT d.subscription_id, d.last_error AS error,
       coalesce(d.last_status, 0) AS status, count(*) AS count,
       min(CASE WHEN d.budget_start = 0 THEN coalesce(d.first_attempt_at, d.updated_at)
                ELSE d.updated_at END) AS first_at,
       max(d.updated_at) AS last_at, (array_agg(d.id ORDER BY d.id) FILTER (WHERE d.budget_start = 0))[1] AS oldest_id,
       (SELECT count(*) FROM failed) < %(newest)s AS is_all
  FROM failed d
 WHERE {conditions} AND (d.attempt_count > d.budget_start OR d.last_error IN ('local_error', 'lease_expired'))
 GROUP BY 1, 2, 3

-- name: read_first_attempt_times
-- Read the first attempts from the trail, because first_attempt_at moves forward while a delivery is overdue.
SELECT a.delivery_id, min(a.created_at) FROM webhook_delivery_attempts a
 WHERE a.delivery_id = ANY (%(ids)s) AND a.state = 'ATTEMPTED'
 GROUP BY a.delivery_id

-- name: list_endpoint_origins
SELECT s.id, s.endpoint_origin, s.removed_at IS NOT NULL,
       (SELECT {whose_outage} FROM webhook_incidents i
         WHERE i.subscription_id = s.id AND i.closed_at IS NULL AND i.status IS NULL AND i.succeeding_since IS NULL)
  FROM webhook_subscriptions s WHERE s.id = ANY (%(subs)s)

-- name: count_down_endpoints
SELECT count(*) FROM webhook_down_endpoints

-- name: count_by_http_status
SELECT d.last_status AS status, count(*),
       CASE WHEN d.last_status IS NULL THEN d.last_error END AS error
  FROM (SELECT d.last_status, d.last_error
          FROM webhook_deliveries d
         WHERE d.subscription_id = %(sub)s
           AND d.id >= fencepost_uuid7_floor(%(since)s) AND d.created_at >= %(since)s
           AND d.id < fencepost_uuid7_floor(%(until)s + interval '1 millisecond') AND d.created_at < %(until)s
         ORDER BY d.id DESC
         LIMIT %(maximum)s) d
 GROUP BY 1, 3
 ORDER BY count(*) DESC, 1, 3
