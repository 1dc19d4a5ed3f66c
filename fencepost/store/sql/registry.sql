-- The workers page. Nothing depends on it: leases alone decide who may write.

-- name: beat
INSERT INTO webhook_workers AS w (worker_id, node, version, transport, concurrency, in_flight, state, attempts_per_minute, p95_ms,
                                  trouble, trouble_since, clock_ahead, key_checks, started_at, beat_at)
VALUES (%(worker_id)s, %(node)s, %(version)s, %(transport)s, %(concurrency)s, %(in_flight)s, %(state)s, %(attempts_per_minute)s, %(p95_ms)s,
        %(trouble)s, CASE WHEN %(trouble)s::text IS NOT NULL THEN fencepost_now() END,
        %(clock)s - extract(epoch FROM clock_timestamp()), %(key_checks)s, fencepost_now(), fencepost_now())
ON CONFLICT (worker_id) DO UPDATE
   SET in_flight = excluded.in_flight, state = excluded.state, beat_at = excluded.beat_at,
       attempts_per_minute = excluded.attempts_per_minute, p95_ms = excluded.p95_ms, trouble = excluded.trouble,
       clock_ahead = excluded.clock_ahead,
       trouble_since = CASE WHEN excluded.trouble IS NOT NULL THEN coalesce(w.trouble_since, excluded.trouble_since) END;

-- name: forget_workers
DELETE FROM webhook_workers
 WHERE worker_id IN (SELECT w.worker_id FROM webhook_workers w
                      WHERE w.beat_at < fencepost_now() - %(after)s::interval FOR UPDATE SKIP LOCKED);

-- name: read_worker_keys
SELECT key_checks FROM webhook_worker_keys();
