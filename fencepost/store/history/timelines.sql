-- Reads what a delivery's timeline shows:
-- its trail, and the state of the workers and the tenant, which may explain a wait.

-- name: read_trail_page
-- Read one page of a trail, plus the next row, whose time ends the page's last timeline segment.
SELECT a.seq, a.state, a.created_at, a.worker_id, a.fencing_token, a.http_status_code, a.latency_ms,
       a.error_message, a.detail
  FROM webhook_delivery_attempts a
 WHERE a.delivery_id = %(id)s AND a.seq >= %(first)s AND a.seq <= %(end)s
 ORDER BY a.seq

-- name: summarize_earlier_trail_pages
SELECT min(a.created_at) FILTER (WHERE a.seq = 1) AS origin,
       count(*) FILTER (WHERE a.state = 'ATTEMPTED' AND a.seq < %(first)s) AS attempts
  FROM webhook_delivery_attempts a
 WHERE a.delivery_id = %(id)s AND (a.seq = 1 OR a.seq < %(first)s)

-- name: read_sending_conditions
-- The column "behind" is the delivery that blocks this one in an ordered subscription.
-- Finding it takes one index lookup.
SELECT fencepost_now() AS now, fencepost_tenant() IS NOT NULL AS is_bound,
       coalesce((SELECT e.erased_at IS NOT NULL FROM webhook_events e WHERE e.id = %(event_id)s), false) AS is_erased,
       w.workers, w.last_beat, w.trouble,
       fencepost_is_held(%(event_type)s, webhook_held_types()) AS is_on_hold,
       n.paused_reason AS tenant_paused_reason, n.max_in_flight AS tenant_max_in_flight,
       n.rate_limit_per_second AS tenant_rate,
       (SELECT head.id
          FROM webhook_deliveries d
         CROSS JOIN LATERAL (
               SELECT h.id FROM webhook_deliveries h
                WHERE h.is_ordered AND h.next_attempt_at IS NOT NULL
                  AND h.subscription_id = d.subscription_id AND NOT fencepost_is_test(h.event_type)
                ORDER BY h.subscription_id, h.position, h.id LIMIT 1) head
         WHERE d.id = %(id)s AND d.is_ordered AND NOT fencepost_is_test(d.event_type) AND head.id <> d.id) AS behind,
       (SELECT {awaited_replay(d)} FROM webhook_deliveries d
         WHERE d.id = %(id)s AND d.is_ordered AND NOT fencepost_is_test(d.event_type)) AS awaited_replay
  FROM (SELECT count(*) FILTER (WHERE {is_worker_alive}) AS workers,
               max(beat_at) AS last_beat,
               -- "trouble" is why a worker cannot claim deliveries. Report it only if no running worker can.
               CASE WHEN bool_and(trouble IS NOT NULL) FILTER (WHERE {is_worker_alive})
                    THEN max(trouble) FILTER (WHERE {is_worker_alive}) END AS trouble
          FROM webhook_workers w) w
  LEFT JOIN webhook_tenants n ON n.id = %(tenant)s AND n.removed_at IS NULL

-- name: read_attempt_trail_rows
-- Read an attempt's trail rows: its ATTEMPTED row, the LEASED row just before it,
-- and the one or two outcome rows after it.
SELECT a.seq, a.state, a.created_at, a.worker_id, a.fencing_token, a.http_status_code, a.latency_ms,
       a.error_message, a.detail
  FROM (SELECT seq FROM webhook_delivery_attempts
         WHERE delivery_id = %(id)s AND state = 'ATTEMPTED'
           AND detail @> jsonb_build_object('attempt', %(attempt)s::bigint)
         ORDER BY seq LIMIT 1) sent
  JOIN webhook_delivery_attempts a ON a.delivery_id = %(id)s AND a.seq BETWEEN sent.seq - 1 AND sent.seq + 2
 ORDER BY a.seq

-- name: read_attempt_receiver_ip
-- Read the IP address that an attempt reached. Only the tenants' view of the trail has the column address.
SELECT a.address FROM webhook_delivery_attempts a
 WHERE a.delivery_id = %(id)s
   AND a.seq = (SELECT min(seq) + 1 FROM webhook_delivery_attempts
                 WHERE delivery_id = %(id)s AND state = 'ATTEMPTED'
                   AND detail @> jsonb_build_object('attempt', %(attempt)s::bigint))

-- name: read_trails
SELECT a.delivery_id, a.seq, a.state, a.created_at, a.worker_id, a.fencing_token, a.http_status_code, a.latency_ms,
       a.error_message, a.detail
  FROM unnest(%(ids)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (
       SELECT a.*
         FROM webhook_delivery_attempts a
        WHERE a.delivery_id = o.id
        ORDER BY a.seq
        LIMIT %(maximum)s) a
 ORDER BY a.delivery_id, a.seq

-- name: read_fenced_writes
SELECT f.delivery_id, f.worker_id, f.fencing_token, f.would_write, f.noted_at, f.detail
  FROM webhook_fenced_writes f
 WHERE f.delivery_id = ANY (%(ids)s)

-- name: list_paused_subscriptions
SELECT s.id, {is_tenant_paused} AS is_tenant_paused
  FROM webhook_subscriptions s
  LEFT JOIN LATERAL (SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant OFFSET 0) n ON true
 WHERE s.id = ANY (%(subs)s) AND s.removed_at IS NULL AND ({is_paused_or_off} OR {is_tenant_paused})
