-- Reads the evidence for health/routes.py. Writers hold the lock of try_lock_incidents in tracking.sql.

-- name: is_any_endpoint_or_route_unreachable
SELECT EXISTS (SELECT FROM webhook_incidents i WHERE {is_silent} OR i.closed_at IS NULL AND i.whose <> 'theirs')
    OR EXISTS (SELECT FROM webhook_routes r WHERE r.failing_since IS NOT NULL)

-- name: is_silent
i.closed_at IS NULL AND i.failing_since IS NOT NULL AND i.status IS NULL AND i.cause = ANY (%(errors)s::text[])

-- name: list_routes
SELECT r.name, r.answered_at, r.connected_at, r.failing_since, r.failed_at, r.recovered_at
  FROM webhook_routes r ORDER BY r.name

-- name: read_latest_request_outcomes
-- The latest request of each kind in a batch of the trail. The column error is NULL if there was a response.
-- A "symptom" is the underlying error of a failed OAuth2 token request, or of a failure recorded as local_error.
SELECT o.at, o.error, o.ip, o.by_proxy, o.is_new_connection,
       (SELECT (SELECT s.endpoint_origin FROM webhook_subscriptions s WHERE s.id = d.subscription_id)
          FROM webhook_deliveries d WHERE d.id = o.delivery_id)
  FROM (SELECT CASE WHEN a.http_status_code IS NULL
                    THEN coalesce(a.detail ->> 'symptom', a.detail ->> 'class', '') END AS error,
               a.detail ->> 'ip' AS ip, a.detail ? 'proxy' IS TRUE AS by_proxy,
               a.detail -> 'reused' IS DISTINCT FROM 'true' AS is_new_connection,
               max(a.created_at - coalesce(a.latency_ms, 0) * interval '1 millisecond') AS at,
               (max(ARRAY[a.delivery_id]))[1] AS delivery_id
          FROM webhook_delivery_attempts a
         WHERE ((a.written_in >= %(upto)s AND a.written_in < %(stop)s) OR a.written_in = ANY (%(pending)s::bigint[]))
           AND a.state IN ('FAILED', 'DELIVERED') AND NOT {is_restored(a)}
         GROUP BY 1, 2, 3, 4) o

-- name: list_silent_endpoints
-- The endpoints that have stopped answering since a given time.
-- Each is dated by the start of its first failed request, or by a later response.
-- Customers may share a token server, so all of those count as one host.
SELECT coalesce(a.detail ->> 'symptom', i.cause), a.detail ->> 'ip', a.detail ? 'proxy' IS TRUE, a.error_message,
       s.id, coalesce(i.tenant, s.id::text), CASE i.cause WHEN 'token_unavailable' THEN '' ELSE s.endpoint_origin END,
       b.at, (i.oldest_delivery_id < fencepost_uuid7_floor(%(recovered_at)s)) IS TRUE AS is_left_over,
       i.paused_at IS NULL AND refusal.at IS NULL AS is_new,
       i.paused_at IS NULL AND NOT {has_paused_tenant}
       AND (SELECT d.current_state <> 'DLQ' FROM webhook_deliveries d WHERE d.id = i.last_failure_id) AS is_retried
  FROM webhook_incidents i
 CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = i.subscription_id OFFSET 0) s
 CROSS JOIN LATERAL (
       SELECT a.detail, a.latency_ms, a.error_message FROM webhook_delivery_attempts a
        WHERE a.delivery_id = i.last_failure_id AND a.seq = i.last_failure_seq OFFSET 0) a
 CROSS JOIN LATERAL (SELECT CASE WHEN i.last_refusal_at >= i.failing_since THEN i.last_refusal_at END AS at) refusal
 CROSS JOIN coalesce(refusal.at, i.failing_since - coalesce(a.latency_ms, 0) * interval '1 millisecond') AS b(at)
 WHERE {is_silent} AND greatest(i.failing_since, i.last_refusal_at) >= coalesce(%(since)s::timestamptz, '-infinity')
   AND b.at >= coalesce(%(since)s::timestamptz, '-infinity')

-- name: write_judgements
-- The parameter maps subscriptions to their judgement. A join could compare every pair on stale statistics.
UPDATE webhook_incidents i SET whose = {judgement} WHERE i.closed_at IS NULL AND i.whose <> {judgement}

-- name: judgement
coalesce(%(judged)s::jsonb ->> i.subscription_id::text, 'theirs')

-- name: list_endpoints_with_response
-- Each endpoint's latest response among the newest rows of the trail.
SELECT s.id, coalesce(nullif(s.tenant, '*'), s.id::text), s.endpoint_origin, o.at
  FROM (SELECT (SELECT d.subscription_id FROM webhook_deliveries d WHERE d.id = a.delivery_id) AS id,
               max(a.created_at) AS at
          FROM (SELECT a.delivery_id, a.http_status_code, a.created_at FROM webhook_delivery_attempts a
                 WHERE a.written_in < pg_snapshot_xmax(pg_current_snapshot())::text::bigint
                 ORDER BY a.written_in DESC LIMIT %(rows)s) a
         WHERE a.http_status_code IS NOT NULL
         GROUP BY 1) o
 CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = o.id OFFSET 0) s

-- name: refund_attempts
-- Refund the attempts and retry time that these endpoints' unfinished deliveries have used since the failures began.
WITH used AS MATERIALIZED (
    SELECT d.place, a.attempts, a.since
      FROM webhook_incidents i
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place, d.id FROM webhook_deliveries d
            WHERE d.subscription_id = i.subscription_id AND d.id >= i.oldest_delivery_id AND d.last_error IS NOT NULL
              AND d.current_state NOT IN ('DELIVERED', 'DLQ') AND d.updated_at >= i.failing_since
              FOR NO KEY UPDATE OF d SKIP LOCKED) d
     CROSS JOIN LATERAL (
           SELECT count(*) AS attempts, min(a.created_at) AS since FROM webhook_delivery_attempts a
            WHERE a.delivery_id = d.id AND a.state = 'FAILED' AND a.detail ->> 'class' <> 'local_error'
              AND a.created_at BETWEEN i.failing_since AND i.last_failure_at) a
     WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.closed_at IS NULL AND a.attempts > 0
)
UPDATE webhook_deliveries d
   SET budget_start = greatest(d.budget_start,
                               least(d.budget_start + u.attempts,
                                     d.attempt_count - (d.current_state = 'ATTEMPTED')::int)),
       first_attempt_at = d.first_attempt_at + (d.updated_at - u.since)
  FROM used u
 WHERE d.ctid = u.place

-- name: write_routes
INSERT INTO webhook_routes SELECT * FROM jsonb_populate_recordset(NULL::webhook_routes, %(rows)s)
    ON CONFLICT (name) DO UPDATE
   SET answered_at = excluded.answered_at, connected_at = excluded.connected_at, failing_since = excluded.failing_since,
       failed_at = excluded.failed_at, recovered_at = excluded.recovered_at
