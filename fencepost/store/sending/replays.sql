-- Drafting bulk replays, and listing their deliveries.

-- name: draft_replay
-- One statement counts the deliveries and stores its snapshot,
-- so the replay can exclude exactly the transitions that the count did not see.
-- The reasons why a delivery is ineligible must match replay_ctes in history/deliveries.sql.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
counted AS MATERIALIZED (
    SELECT d.subscription_id, o.obstacle, d.current_state = 'DELIVERED' AS was_delivered, count(*) AS n
      FROM webhook_deliveries d
      LEFT JOIN webhook_subscriptions s ON s.id = d.subscription_id AND s.removed_at IS NULL
      LEFT JOIN webhook_events e ON e.id = d.event_id AND e.erased_at IS NOT NULL
     CROSS JOIN LATERAL (
           SELECT CASE WHEN d.discarded_at IS NOT NULL AND NOT %(with_discarded)s THEN 'discarded'
                       WHEN d.worker_id IS NOT NULL THEN 'held'
                       WHEN d.current_state IN ('RECEIVED', 'ENCRYPTED') THEN 'waiting'
                       WHEN s.id IS NULL THEN 'removed'
                       WHEN e.id IS NOT NULL THEN 'erased'
                       WHEN d.current_state = 'RETRIED' AND d.next_attempt_at <= (SELECT now FROM t)
                            AND (SELECT a.state FROM webhook_delivery_attempts a
                                  WHERE a.delivery_id = d.id AND a.seq = d.seq - 1) = 'REPLAYED' THEN 'replayed'
                  END AS obstacle) o
     WHERE {conditions}
     GROUP BY d.subscription_id, o.obstacle, d.current_state = 'DELIVERED'
),
drafted AS (
    INSERT INTO webhook_replays
           (id, filter, is_newest_first, snapshot, reason, rate_per_second, matched, eligible, already_delivered,
            not_eligible, created_by, created_at, expires_at)
    SELECT fencepost_uuid7(t.now), %(filter)s, %(is_newest_first)s,
           coalesce(o.snapshot, pg_current_snapshot()),
           %(reason)s, %(rate)s, c.matched, c.eligible, c.already_delivered, c.not_eligible, %(actor)s,
           coalesce(o.created_at, t.now), t.now + %(life)s
      FROM t
      -- A draft that continues an earlier replay copies that replay's snapshot and created_at,
      -- so that it covers no additional delivery.
      LEFT JOIN webhook_replays o ON o.id = %(original)s
     CROSS JOIN (SELECT coalesce(sum(n), 0) AS matched,
                        coalesce(sum(n) FILTER (WHERE obstacle IS NULL), 0) AS eligible,
                        coalesce(sum(n) FILTER (WHERE obstacle IS NULL AND was_delivered), 0) AS already_delivered,
                        (SELECT coalesce(jsonb_object_agg(o.obstacle, o.n), '{{}}')
                           FROM (SELECT obstacle, sum(n) AS n FROM counted WHERE obstacle IS NOT NULL
                                  GROUP BY obstacle) o) AS not_eligible
                   FROM counted) c
    RETURNING *
),
parts AS (
    INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible)
    SELECT r.id, c.subscription_id, sum(c.n)
      FROM counted c CROSS JOIN drafted r
     WHERE c.obstacle IS NULL
     GROUP BY r.id, c.subscription_id
)
SELECT {columns} FROM drafted

-- name: list_cancelled_originals
SELECT o.id FROM webhook_replays r
  JOIN webhook_replays o ON o.created_at = r.created_at AND o.snapshot::text = r.snapshot::text
 WHERE r.id = %(id)s AND o.state = 'CANCELLED'

-- name: list_replay_parts
SELECT p.subscription_id, s.name, s.tenant, p.eligible, p.requeued, p.next_batch_at IS NULL AS is_done,
       p.skipped, p.sending, p.delivered, p.failed, p.passed_on, p.paused_reason, p.waits_for
  FROM webhook_replay_parts p
  LEFT JOIN webhook_subscriptions s ON s.id = p.subscription_id
 WHERE p.replay_id = %(id)s AND (%(sub)s::uuid IS NULL OR p.subscription_id = %(sub)s)
 ORDER BY p.paused_reason IS NULL, p.waits_for IS NULL, p.requeued <= p.sending + p.delivered + p.passed_on,
          is_done, p.eligible DESC, p.subscription_id
 LIMIT %(limit)s OFFSET %(offset)s

-- name: summarize_replay_parts
SELECT count(*) AS count, coalesce(max(p.eligible), 0) AS largest
  FROM webhook_replay_parts p
 WHERE p.replay_id = %(id)s

-- name: list_into_queue
-- Scans a bounded range of each part's deliveries, and advances its cursor even if few of them match.
-- With ANY, only an index that begins with the subscription has the order, whatever the statistics say.
-- A part that keeps the order places its deliveries as the claim does.
WITH
looked AS MATERIALIZED (
    SELECT p.subscription_id, d.*,
           CASE WHEN a.is_in_order THEN coalesce(d.position, 9223372036854775807) ELSE p.listed + d.nth END AS place
      FROM unnest(%(subs)s::uuid[], %(are_in_order)s::boolean[]) AS a(subscription_id, is_in_order)
     CROSS JOIN LATERAL (
           SELECT p.subscription_id, p.listed, coalesce(p.last_at, %(first_at)s::timestamptz) AS last_at,
                  coalesce(p.last_id, %(first_id)s) AS last_id
             FROM webhook_replay_parts p
            WHERE p.replay_id = %(replay_id)s AND p.subscription_id = a.subscription_id OFFSET 0) p
     CROSS JOIN LATERAL (
           SELECT d.*, count(*) FILTER (WHERE d.is_meant) OVER scanned AS nth, row_number() OVER scanned AS n
             FROM (SELECT d.id, d.dead_at, d.position, d.event_type, d.moved_in,
                          ({conditions}) AND {guard} AND d.current_state IN ('RETRIED', 'DLQ', 'DELIVERED')
                          AND (d.discarded_at IS NULL OR %(with_discarded)s) AS is_meant
                     FROM webhook_deliveries d
                    WHERE d.subscription_id = ANY (ARRAY[p.subscription_id]) AND {scan_conditions} AND {keyset}
                    ORDER BY d.subscription_id {direction}, {order}
                    LIMIT %(looks)s) d
           WINDOW scanned AS (ORDER BY {order} ROWS UNBOUNDED PRECEDING)) d
),
listed AS (
    INSERT INTO webhook_replay_queue (replay_id, subscription_id, place, delivery_id, event_type, moved_in)
    SELECT %(replay_id)s, l.subscription_id, l.place, l.id, l.event_type, l.moved_in FROM looked l WHERE l.is_meant
),
advanced AS (
    UPDATE webhook_replay_parts p SET last_at = l.dead_at, last_id = l.id
      FROM looked l
     WHERE l.n = %(looks)s AND p.replay_id = %(replay_id)s AND p.subscription_id = l.subscription_id
)
SELECT l.subscription_id, max(l.nth), max(l.n) < %(looks)s AS is_last FROM looked l GROUP BY l.subscription_id

-- name: keyset_by_death
(d.dead_at, d.id) {beyond} (p.last_at, p.last_id)

-- name: keyset_by_id
d.id {beyond} p.last_id

-- name: order_by_death
d.dead_at {direction}, d.id {direction}

-- name: order_by_id
d.id {direction}
