-- What a replay's deliveries say about it. A delivery belongs to the replay that last requeued it.

-- name: count_failure_causes
-- A delivery keeps its old error until its attempt, so one that was only requeued is left out.
SELECT d.last_status AS status,
       CASE WHEN d.last_status IS NULL THEN d.last_error END AS error,
       count(*) FILTER (WHERE d.current_state = 'DLQ') AS dead,
       count(*) FILTER (WHERE d.current_state = 'RETRIED') AS retrying
  FROM webhook_deliveries d
 WHERE d.replay_id = %(id)s AND d.last_error IS NOT NULL AND d.dead_reason IS DISTINCT FROM 'filtered'
   AND (d.current_state = 'DLQ'
        OR d.current_state = 'RETRIED'
           AND (SELECT a.state FROM webhook_delivery_attempts a
                 WHERE a.delivery_id = d.id AND a.seq = d.seq - 1) <> 'REPLAYED')
 GROUP BY 1, 2
 ORDER BY count(*) DESC, 1, 2

-- name: shares_a_subscription
SELECT EXISTS (SELECT FROM webhook_replay_parts p
                 JOIN webhook_replay_parts o ON o.replay_id = %(other)s AND o.subscription_id = p.subscription_id
                WHERE p.replay_id = %(id)s AND o.next_batch_at IS NOT NULL)

-- name: list_latest_delivery_ids
-- No index has the time of the last change. So this looks at what is in flight,
-- and at both ends of the replay, since it may go in either direction.
SELECT d.id
  FROM ((SELECT d.id, d.updated_at, d.worker_id IS NULL AND d.next_attempt_at <= fencepost_now() AS is_queued
           FROM webhook_deliveries d WHERE d.replay_id = %(id)s ORDER BY d.id DESC LIMIT %(looks)s)
        UNION
        (SELECT d.id, d.updated_at, d.worker_id IS NULL AND d.next_attempt_at <= fencepost_now()
           FROM webhook_deliveries d WHERE d.replay_id = %(id)s ORDER BY d.id LIMIT %(looks)s)
        UNION
        SELECT d.id, d.updated_at, false
          FROM (SELECT d.id, d.updated_at, d.replay_id FROM webhook_deliveries d WHERE d.worker_id IS NOT NULL OFFSET 0) d
         WHERE d.replay_id = %(id)s) d
 ORDER BY d.is_queued IS TRUE, d.updated_at DESC, d.id DESC
 LIMIT %(limit)s

-- name: list_shares_of_operators_replays
-- For a tenant, whose views show no such replay, but only its parts for their subscriptions.
SELECT s.id, s.started_at,
       (array_agg(s.state ORDER BY array_position(ARRAY['RUNNING', 'PAUSED', 'CANCELLED', 'DONE'], s.state)))[1] AS state,
       bool_and(s.is_waiting) FILTER (WHERE s.state = 'RUNNING') IS TRUE AS is_only_waiting,
       sum(s.eligible)::bigint AS eligible, sum(s.requeued)::bigint AS requeued, sum(s.skipped)::bigint AS skipped,
       sum(s.sending)::bigint AS sending, sum(s.delivered)::bigint AS delivered, sum(s.failed)::bigint AS failed,
       sum(s.passed_on)::bigint AS passed_on
  FROM webhook_started_replays s
 WHERE s.subscription_id = ANY (ARRAY(SELECT id FROM webhook_subscriptions)) AND s.eligible > 0
   AND NOT EXISTS (SELECT FROM webhook_replays own WHERE own.id = s.id)
 GROUP BY s.id, s.started_at
 ORDER BY s.id DESC
 LIMIT %(limit)s
