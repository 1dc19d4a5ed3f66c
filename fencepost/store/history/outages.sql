-- Where a subscription's latest outage began. Each statement reads a limited number of deliveries.

-- name: list_failing_subscriptions
-- The tenant's subscriptions that have been failing the longest,
-- plus the one that failed last, which may have recovered.
(SELECT s.id
   FROM webhook_subscriptions s JOIN webhook_open_incidents f ON f.subscription_id = s.id
  WHERE s.tenant = %(tenant)s
  ORDER BY f.began_at LIMIT %(maximum)s)
UNION
(SELECT d.subscription_id FROM webhook_deliveries d
  WHERE d.tenant = %(tenant)s AND d.last_error IS NOT NULL
  ORDER BY d.id DESC LIMIT 1)

-- name: read_last_failure_time
SELECT greatest(
    (SELECT max(d.dead_at) FROM webhook_deliveries d WHERE d.subscription_id = %(sub)s AND d.dead_at IS NOT NULL),
    (SELECT max(n.at)
       FROM (SELECT coalesce(d.dead_at, d.updated_at) AS at FROM webhook_deliveries d
              WHERE d.subscription_id = %(sub)s AND d.last_error IS NOT NULL
              ORDER BY d.id DESC LIMIT %(sample)s) n))

-- name: read_last_success_time
-- The start of the last minute or hour with a success before the subscription's latest failure, or else its creation.
-- A request that times out can fail after the receiver has recovered,
-- so successes less than one request deadline before that failure do not count.
WITH failure AS MATERIALIZED (SELECT coalesce(%(failure)s::timestamptz, fencepost_now()) AS at)
SELECT coalesce(max(r.starts_at), s.created_at)
  FROM webhook_subscriptions s
 CROSS JOIN failure f
 CROSS JOIN unnest(ARRAY[1, 60]) AS l(minutes)
  LEFT JOIN LATERAL (
       SELECT r.starts_at FROM webhook_rollups r
        WHERE r.subscription_id = s.id AND r.minutes = l.minutes AND r.delivered > 0
          AND r.starts_at <= f.at - (l.minutes * 60 + greatest(s.deadline_seconds, 60)) * interval '1 second'
        ORDER BY r.starts_at DESC LIMIT 1) r ON true
 WHERE s.id = %(sub)s
 GROUP BY s.created_at

-- name: find_backlog_start
-- Reads the last few failed deliveries created before the time "edge".
-- Returns the creation time of the oldest of them that failed after the time "success".
SELECT min(n.created_at)
  FROM (SELECT d.created_at, coalesce(d.dead_at, d.updated_at) AS failed_at FROM webhook_deliveries d
         WHERE d.subscription_id = %(sub)s AND d.last_error IS NOT NULL
           AND d.id < fencepost_uuid7_floor(%(edge)s + interval '1 millisecond')
         ORDER BY d.id DESC LIMIT %(sample)s) n
 WHERE n.failed_at >= %(success)s AND n.created_at < %(edge)s
