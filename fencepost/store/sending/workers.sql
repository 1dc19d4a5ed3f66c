-- The worker registry. It plays no part in fencing: only leases decide which worker may write.

-- name: list_workers
-- Lists workers with their leases and fenced writes.
-- Counting the leases is cheap, because the index of leased deliveries is small.
WITH leased AS MATERIALIZED (
    SELECT d.worker_id, count(*) AS leases, min(d.updated_at) AS oldest_at,
           count(*) FILTER (WHERE d.lease_expires_at < fencepost_now()) AS overdue
      FROM webhook_deliveries d
     WHERE d.worker_id IS NOT NULL
     GROUP BY d.worker_id
),
fenced AS MATERIALIZED (
    SELECT f.worker_id, count(*) FILTER (WHERE f.noted_at > fencepost_now() - interval '1 hour') AS last_hour,
           count(*) AS last_day
      FROM webhook_fenced_writes f
     WHERE f.noted_at > (SELECT fencepost_now() - interval '24 hours')
     GROUP BY f.worker_id
)
SELECT coalesce(w.worker_id, h.worker_id) AS worker_id, w.node, w.version, w.transport,
       w.concurrency, w.state, w.started_at,
       w.beat_at, w.attempts_per_minute, w.p95_ms, w.trouble, w.trouble_since,
       coalesce(h.leases, 0) AS leases, h.oldest_at, coalesce(h.overdue, 0) AS overdue,
       coalesce(f.last_hour, 0) AS fenced_last_hour, coalesce(f.last_day, 0) AS fenced_last_day,
       CASE WHEN {is_worker_alive} THEN CASE WHEN fencepost_now() - w.beat_at > %(late)s THEN 'late' ELSE 'alive' END
            WHEN w.state = 'stopped' AND ({has_recent_heartbeat} OR h.leases IS NULL) THEN 'stopped'
            ELSE 'silent' END AS health
  FROM webhook_workers w
  FULL JOIN leased h ON h.worker_id = w.worker_id
  LEFT JOIN fenced f ON f.worker_id = coalesce(w.worker_id, h.worker_id)
 ORDER BY coalesce(w.state, 'running') = 'stopped', w.beat_at DESC NULLS FIRST, 1
 LIMIT %(limit)s

-- name: list_fenced_writes
SELECT f.delivery_id, f.worker_id, f.fencing_token, f.would_write, f.detail, f.noted_at
  FROM webhook_fenced_writes f
 ORDER BY f.id DESC
 LIMIT %(limit)s

-- name: record_heartbeat
INSERT INTO webhook_workers AS w
       (worker_id, node, version, transport, concurrency, in_flight, state, attempts_per_minute, p95_ms, trouble,
        trouble_since, clock_ahead, key_checks, conventions, revision, environment, failing_jobs, sends_mail,
        started_at, beat_at)
VALUES (%(worker_id)s, %(node)s, %(version)s, %(transport)s, %(concurrency)s,
        %(in_flight)s, %(state)s, %(attempts_per_minute)s, %(p95_ms)s,
        %(trouble)s, CASE WHEN %(trouble)s::text IS NOT NULL THEN fencepost_now() END,
        %(clock)s - extract(epoch FROM clock_timestamp()), %(key_checks)s, %(settings)s, %(revision)s,
        %(environment)s, %(failing_jobs)s, %(sends_mail)s, fencepost_now(), fencepost_now())
ON CONFLICT (worker_id) DO UPDATE
   SET in_flight = excluded.in_flight, state = excluded.state, beat_at = excluded.beat_at,
       attempts_per_minute = excluded.attempts_per_minute, p95_ms = excluded.p95_ms, trouble = excluded.trouble,
       clock_ahead = excluded.clock_ahead, failing_jobs = excluded.failing_jobs,
       trouble_since = CASE WHEN excluded.trouble IS NOT NULL THEN coalesce(w.trouble_since, excluded.trouble_since) END
RETURNING webhook_join_environment(w.environment);

-- name: has_work_to_poll_for
-- Whether workers must keep polling.
SELECT (SELECT true FROM webhook_deliveries WHERE worker_id IS NOT NULL
         ORDER BY subscription_id, id LIMIT 1) IS NOT NULL
    OR EXISTS (SELECT FROM webhook_refused_rows)
    OR EXISTS (SELECT FROM webhook_replays WHERE next_batch_at IS NOT NULL)
    OR EXISTS (SELECT FROM webhook_replay_outcomes)
    OR EXISTS (SELECT FROM webhook_discards WHERE state = 'RUNNING')
    OR EXISTS (SELECT FROM webhook_removals WHERE last_id IS NOT NULL)
    OR EXISTS (SELECT FROM webhook_erasures WHERE due_at <= (SELECT fencepost_now()))
    OR EXISTS (SELECT FROM webhook_unchecked_events)
    OR EXISTS (SELECT FROM webhook_mail WHERE next_attempt_at <= (SELECT fencepost_now()));

-- name: list_running_workers
SELECT w.worker_id, w.version, coalesce(abs(w.clock_ahead), 0) AS clock_skew, w.trouble,
       w.conventions AS settings, w.failing_jobs
  FROM webhook_workers w
 WHERE {is_worker_alive}
 ORDER BY w.worker_id;

-- name: write_endpoint_slowdowns
WITH ended AS (
    DELETE FROM webhook_slowdowns
     WHERE worker_id = %(worker_id)s AND subscription_id NOT IN (SELECT unnest(%(current)s::uuid[]))
)
INSERT INTO webhook_slowdowns (subscription_id, worker_id, since, share, error, status, has_retry_after)
SELECT i.id, %(worker_id)s, fencepost_now() - make_interval(secs => i.age), i.share,
       i.error, i.status, i.has_retry_after
  FROM jsonb_to_recordset(%(changed)s)
       AS i(id uuid, age float8, share int, error text, status int, has_retry_after boolean)
ON CONFLICT (subscription_id, worker_id) DO UPDATE
   SET since = excluded.since, share = excluded.share, error = excluded.error, status = excluded.status,
       has_retry_after = excluded.has_retry_after, noted_at = excluded.noted_at;

-- name: read_endpoint_slowdowns
-- Combines the workers' reports of each slowed-down subscription:
-- the earliest start, the smallest share and the latest cause.
SELECT DISTINCT ON (subscription_id)
       subscription_id, min(since) OVER reports AS since, min(share) OVER reports AS share,
       error, status, has_retry_after
  FROM webhook_reported_slowdowns w
 WHERE subscription_id = ANY (%(ids)s::uuid[]) AND {has_recent_heartbeat}
WINDOW reports AS (PARTITION BY subscription_id)
 ORDER BY subscription_id, noted_at DESC;

-- name: delete_stale_workers
DELETE FROM webhook_workers
 WHERE worker_id IN (SELECT w.worker_id FROM webhook_workers w
                      WHERE w.beat_at < fencepost_now() - %(after)s::interval LIMIT %(limit)s FOR UPDATE SKIP LOCKED);

-- name: find_workers_lacking_seal_key
SELECT worker_id FROM webhook_workers w
 WHERE {is_worker_alive} AND %(check)s <> ALL (key_checks)
 ORDER BY worker_id;

-- name: read_worker_keys
SELECT key_checks FROM webhook_worker_keys();
