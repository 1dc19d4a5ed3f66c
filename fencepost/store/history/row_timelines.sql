-- Reads the small timeline that a delivery list draws in each of its rows.

-- name: read_timeline_marks
SELECT m.delivery_id, m.seq, m.state, m.at, m.status, m.latency_ms
  FROM (SELECT a.*
          FROM unnest(%(ids)s::uuid[]) AS o(id)
         CROSS JOIN LATERAL (
               SELECT a.delivery_id, a.seq, a.state::text, a.created_at AS at,
                      a.http_status_code AS status, a.latency_ms
                 FROM webhook_delivery_attempts a
                WHERE a.delivery_id = o.id
                ORDER BY a.seq DESC
                LIMIT %(newest)s) a
         WHERE a.state IN ('ATTEMPTED', 'DELIVERED', 'FAILED', 'LEASE_EXPIRED', 'RELEASED', 'DLQ')
         UNION ALL
        SELECT r.delivery_id, 1, 'RECEIVED', r.at, NULL, NULL FROM ({read_trail_starts}) r
         UNION ALL
        SELECT f.delivery_id, NULL, 'FENCED', f.noted_at, NULL, NULL
          FROM webhook_fenced_writes f
         WHERE f.delivery_id = ANY (%(ids)s)) m
 ORDER BY m.delivery_id, m.seq, m.at

-- name: read_trail_starts
-- The LIMIT forces one index lookup for each delivery.
SELECT a.delivery_id, a.created_at AS at
  FROM unnest(%(ids)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (
       SELECT a.delivery_id, a.created_at FROM webhook_delivery_attempts a
        WHERE a.delivery_id = o.id AND a.seq = 1 LIMIT 1) a

-- name: count_fenced_writes
SELECT count(*) FROM webhook_fenced_writes f WHERE f.delivery_id = ANY (%(ids)s)
