-- Dead letters by event type. No index or cached count has the type, so only the newest are counted.

-- name: count_by_type
SELECT d.event_type, count(*) AS count, min(d.dead_at) AS first_at, max(d.dead_at) AS last_at,
       array_agg(DISTINCT d.subscription_id) AS subs,
       bool_or(s.id IS NOT NULL AND d.last_error IS DISTINCT FROM 'payload_erased') AS is_replayable
  FROM (SELECT d.event_type, d.dead_at, d.subscription_id, d.last_error
          FROM webhook_deliveries d
         WHERE {conditions}
         ORDER BY d.dead_at DESC, d.id DESC
         LIMIT %(newest)s) d
  LEFT JOIN webhook_subscriptions s ON s.id = d.subscription_id AND s.removed_at IS NULL
 GROUP BY d.event_type
