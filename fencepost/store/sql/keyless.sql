-- Deliveries that wait for a key. A row counts as long as its delivery is where it was left.

-- name: note_keyless
-- One that was given back, claimed and given back again has three rows more, and has waited since the first time.
INSERT INTO webhook_keyless_deliveries AS k (delivery_id, seq, why, since, noted_at)
SELECT d.id, d.seq, i.why, fencepost_now(), fencepost_now()
  FROM unnest(%(ids)s::uuid[], %(whys)s::text[]) AS i(id, why)
  JOIN webhook_deliveries d ON d.id = i.id
 WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL
 ORDER BY d.id
ON CONFLICT (delivery_id) DO UPDATE
   SET seq = excluded.seq, why = excluded.why, noted_at = excluded.noted_at,
       since = CASE WHEN excluded.seq <= k.seq + 3 THEN k.since ELSE excluded.since END;

-- name: read_keyless
SELECT k.why, count(*) AS count, min(k.since) AS since
  FROM (SELECT delivery_id, seq, why, since FROM webhook_keyless_deliveries LIMIT %(most)s) k
 CROSS JOIN LATERAL (
       -- Or claimed a moment ago, to be given back again.
       SELECT FROM webhook_deliveries d WHERE d.id = k.delivery_id AND d.seq BETWEEN k.seq AND k.seq + 1 OFFSET 0) d
 GROUP BY k.why
 ORDER BY count(*) DESC, k.why
 LIMIT %(few)s;

-- name: forget_keyless
-- Whoever still waits is noted again within minutes.
DELETE FROM webhook_keyless_deliveries
 WHERE delivery_id IN (SELECT k.delivery_id FROM webhook_keyless_deliveries k
                        WHERE k.noted_at < fencepost_now() - %(after)s::interval FOR UPDATE SKIP LOCKED);
