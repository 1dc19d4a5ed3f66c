-- Both list statements return at least one row, whose first columns describe the whole search.

-- name: list_due_subscriptions
-- A skip scan reads the earliest due time of each lane. A removed subscription's deliveries are always due.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
lanes AS (
    (SELECT d.subscription_id, d.lane, d.next_attempt_at AS due_at FROM webhook_deliveries d
      WHERE {is_waiting}
      ORDER BY 1, 2, 3 LIMIT 1)
    UNION ALL
    SELECT following.*
      FROM lanes l
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.lane, d.next_attempt_at FROM webhook_deliveries d
            WHERE {is_waiting}
              AND (d.subscription_id, d.lane) > (l.subscription_id, l.lane)
            ORDER BY 1, 2, 3 LIMIT 1) following
),
due AS MATERIALIZED (
    SELECT l.subscription_id, l.due_at FROM lanes l
     WHERE l.due_at <= (SELECT now + %(within)s FROM t)
        OR l.subscription_id IN (SELECT s.id FROM webhook_subscriptions s WHERE s.removed_at IS NOT NULL)
     ORDER BY l.due_at
)
SELECT *
  FROM (SELECT count(*), date_part('epoch', min(l.due_at) FILTER (WHERE l.due_at > t.now) - min(t.now))
          FROM lanes l, t) c
  LEFT JOIN ({subscription_details_query}) s ON true

-- name: list_newly_due_subscriptions
-- The next call can begin at the newest that this one saw.
-- While workers fan out in parallel it begins earlier, because an older fan-out may have yet to commit.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
made AS MATERIALIZED (
    SELECT d.subscription_id, d.created_at, d.worker_id, d.next_attempt_at AS due_at FROM webhook_deliveries d
     WHERE d.id >= (SELECT fencepost_uuid7_floor(%(since)s))
       AND d.id < (SELECT fencepost_uuid7_floor(now + interval '1 millisecond') FROM t)
     ORDER BY d.id DESC LIMIT 1000
),
due AS MATERIALIZED (
    SELECT m.subscription_id, min(m.due_at) AS due_at FROM made m
     WHERE m.worker_id IS NULL AND m.due_at <= (SELECT now FROM t)
     GROUP BY m.subscription_id
)
SELECT *
  FROM (SELECT least(max(created_at), (SELECT min(t.now) - interval '0.25 seconds' FROM webhook_workers w, t
                                        WHERE w.shares_until > t.now HAVING count(*) > 1))
          FROM made) c
  LEFT JOIN ({subscription_details_query}) s ON true

-- name: subscription_details_query
-- Leaves out the paused subscriptions of "due". A subscription that has a test or was removed is always listed.
SELECT s.id, nullif(s.tenant, '*'), s.is_failing AND NOT s.is_urgent, s.is_urgent IS TRUE
  FROM due l
 CROSS JOIN LATERAL (
       SELECT s.id, s.tenant, s.state, s.removed_at IS NOT NULL OR {has_unfinished_test} AS is_urgent,
              (SELECT i.streak > 0 AND (i.last_success_at > (SELECT now - interval '10 seconds' FROM t)) IS NOT TRUE
                 FROM webhook_incidents i WHERE i.subscription_id = s.id AND i.closed_at IS NULL) IS TRUE AS is_failing
         FROM webhook_subscriptions s WHERE s.id = l.subscription_id OFFSET 0) s
 WHERE s.is_urgent OR s.state = 'active' AND (NOT s.is_failing OR l.due_at <= (SELECT now FROM t))
