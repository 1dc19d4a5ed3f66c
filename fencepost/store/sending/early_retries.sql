-- Brings retries of the preset three-days forward. Each list_ statement chooses among sleeping_retries_subquery.

-- name: sleeping_retries_subquery
-- The retries of subscription o.id that are not due within a probe's interval, whether or not they are deferred.
-- "wakes_at" is the earliest time that their Retry-After allows. If none is recorded, they keep their schedule.
SELECT d.id, d.seq, d.event_id, d.event_type, d.attempt_count, d.due_at, a.created_at AS failed_at, w.wakes_at,
       d.deferred_for = 'endpoint' AND d.next_attempt_at = d.deferred_until AS has_awaited_endpoint
  FROM (SELECT d.*, d.next_attempt_at AS due_at FROM webhook_deliveries d
         WHERE d.worker_id IS NULL AND d.subscription_id = o.id AND d.lane IN (0, 1)
           AND d.next_attempt_at BETWEEN {soon} AND (SELECT fencepost_now() + %(longest_delay)s)
           AND ({is_deferred}) IS NOT TRUE
        UNION ALL
        SELECT d.*, d.deferred_from FROM webhook_deliveries d
         WHERE {is_deferred} AND d.deferred_for IN ('endpoint', 'hold') AND d.subscription_id = o.id
           AND d.deferred_from >= {soon}) d
 CROSS JOIN LATERAL (
       SELECT a.created_at, a.detail FROM webhook_delivery_attempts a
        WHERE a.delivery_id = d.id AND a.seq = d.seq - 1 AND a.state = 'FAILED' OFFSET 0) a
 CROSS JOIN greatest(fencepost_now(), a.created_at + (a.detail -> 'retry_after_ms')::bigint * interval '1 millisecond')
       AS w(wakes_at)
 WHERE w.wakes_at < d.due_at
   AND (a.detail ? 'retry_after_ms'
        OR (SELECT r.detail ->> 'reason' FROM webhook_delivery_attempts r
             WHERE r.delivery_id = d.id AND r.seq = d.seq) IS DISTINCT FROM 'retry_after')
   AND (SELECT {follows_endpoint_health} FROM webhook_subscriptions s WHERE s.id = o.id)
OFFSET 0

-- name: soon
(SELECT fencepost_now() + %(interval)s)

-- name: list_retries_after_success
-- The retries that failed twice in a time without a success, or that waited for their endpoint.
-- At most every second request of a delivery is an extra one, however often its endpoint goes down.
SELECT d.id, d.seq, d.wakes_at
  FROM unnest(%(subs)s::uuid[], %(starts)s::timestamptz[], %(ends)s::timestamptz[]) AS o(id, since, until)
 CROSS JOIN LATERAL ({sleeping_retries_subquery}) d
 WHERE d.failed_at BETWEEN o.since AND o.until
       -- The failures may have begun just before an earlier incident closed.
       AND (SELECT a.created_at >= o.since
                   OR (SELECT true FROM webhook_incidents i
                        WHERE i.subscription_id = o.id AND a.created_at BETWEEN i.failing_since AND i.closed_at LIMIT 1)
              FROM webhook_delivery_attempts a
             WHERE a.delivery_id = d.id AND a.seq < d.seq - 1 AND a.state = 'FAILED'
             ORDER BY a.delivery_id DESC, a.seq DESC LIMIT 1)
    OR d.has_awaited_endpoint
       AND (SELECT 2 * count(*) < d.attempt_count FROM webhook_delivery_attempts a
             WHERE a.delivery_id = d.id AND {is_brought_forward(a)})

-- name: list_retries_to_probe_with
-- For each subscription, the retry that has waited longest and can be sent, so that repeated probes take turns.
SELECT d.id, d.seq, d.wakes_at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (
       SELECT * FROM ({sleeping_retries_subquery}) d
        WHERE d.wakes_at <= {soon} AND NOT {is_type_on_hold(d.event_type)}
          AND (SELECT e.erased_at FROM webhook_events e WHERE e.id = d.event_id) IS NULL
        ORDER BY d.failed_at LIMIT 1) d

-- name: list_retries_of_current_failures
SELECT d.id, d.seq, d.wakes_at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
  JOIN webhook_incidents i ON i.subscription_id = o.id AND i.closed_at IS NULL
 CROSS JOIN LATERAL ({sleeping_retries_subquery}) d
 WHERE d.failed_at >= i.failing_since

-- name: bring_retries_forward
-- A deferred retry stays deferred. The request uses no attempt, so attempts never run out before the three days end.
-- The trail's reason is the same whatever the news was, because tenants' views and statistics know these rows by it.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
locked AS MATERIALIZED (
    SELECT l.*, t.now, greatest(i.wakes_at, t.now) AS wakes_at
      FROM unnest(%(ids)s::uuid[], %(seqs)s::integer[], %(times)s::timestamptz[]) AS i(id, seq, wakes_at)
     CROSS JOIN t
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place, CASE WHEN {is_deferred} THEN d.deferred_until END AS until
             FROM webhook_deliveries d
            WHERE d.id = i.id
              AND d.seq = i.seq   -- guard: it has not moved since it was listed
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
     LIMIT (SELECT NULL::int)
),
moved AS (
    UPDATE webhook_deliveries d
       SET next_attempt_at = coalesce(l.until, l.wakes_at), deferred_until = coalesce(l.until, l.wakes_at),
           deferred_for = CASE WHEN l.until IS NULL THEN 'endpoint' ELSE d.deferred_for END,
           deferred_from = CASE WHEN l.until IS NOT NULL THEN l.wakes_at END,
           budget_start = least(d.attempt_count, d.budget_start + 1), seq = d.seq + 2, updated_at = l.now
      FROM locked l
     WHERE d.ctid = l.place
    RETURNING d.id, d.seq, d.fencing_token, l.wakes_at, l.now
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail, fencing_token, created_at)
    SELECT m.id, r.*, m.fencing_token, m.now
      FROM moved m
     CROSS JOIN LATERAL (
           VALUES (m.seq - 1, 'REPLAYED', jsonb_build_object('operator', 'a worker', 'reason', 'the endpoint is back')),
                  (m.seq, 'RETRIED',
                   jsonb_build_object('delay_ms', round(extract(epoch FROM m.wakes_at - m.now) * 1000),
                                      'due_at', m.wakes_at, 'reason', 'endpoint_back'))) r
)
SELECT id FROM moved
