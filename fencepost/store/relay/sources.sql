-- Sources, each with the lease of the worker that relays it.

-- name: list_sources
SELECT s.id, s.name, s.address, s.outbox_schema AS schema, s.keep_seconds, s.paused_at,
       CASE WHEN s.lease_expires_at > t.now THEN s.worker_id END AS worker_id,
       (s.lease_expires_at < t.now - interval '15 seconds') IS TRUE AS is_abandoned,
       s.problem, s.warnings, s.backlog, s.lag_seconds AS reported_lag, s.read_at,
       greatest(date_part('epoch', t.now - coalesce(s.read_at, s.created_at)), 0) AS unread_seconds, s.clock_ahead,
       r.refused, r.lacks_key_since
  FROM webhook_sources s CROSS JOIN {now_subquery} t,
       LATERAL (SELECT count(*) AS refused,
                       min(refused_at) FILTER (WHERE code = 'key_missing' AND s.paused_at IS NULL
                                                 AND published_at > t.now - interval '1 hour') AS lacks_key_since
                  FROM webhook_source_refusals WHERE source_id = s.id AND state IN ('refused', 'retrying')) r
 WHERE s.name = coalesce(%(name)s, s.name)
 ORDER BY s.name

-- name: read_sealed_url
SELECT url_sealed FROM webhook_sources WHERE id = %(id)s

-- name: add_source
INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds)
VALUES (%(id)s, %(name)s, %(url_sealed)s, %(address)s, %(schema)s, %(keep_seconds)s)
    ON CONFLICT (name) DO NOTHING

-- name: end_lease_assignments
-- Every change to a source ends its lease, so that no worker continues with the old settings.
fencing_token = fencing_token + 1, worker_id = NULL, lease_expires_at = NULL

-- name: update_source
UPDATE webhook_sources
   SET url_sealed = %(url_sealed)s, address = %(address)s, outbox_schema = %(schema)s,
       keep_seconds = %(keep_seconds)s, problem = CASE WHEN paused_at IS NOT NULL THEN problem END,
       {end_lease_assignments}
 WHERE id = %(id)s

-- name: set_source_paused
-- Resuming a failing source ends its lease too, and with it the wait for the next try.
-- Pausing and resuming both clear the source's problem.
UPDATE webhook_sources
   SET paused_at = CASE WHEN %(is_paused)s THEN fencepost_now() END, problem = NULL,
       shared_at = NULL, {end_lease_assignments}
 WHERE id = %(id)s AND ((paused_at IS NOT NULL) <> %(is_paused)s OR problem IS NOT NULL)

-- name: lock_source
-- Locks a source that is about to be removed.
-- Taking the lock waits for any worker that is storing the source's refused rows.
SELECT FROM webhook_sources WHERE id = %(id)s FOR UPDATE

-- name: remove_source
DELETE FROM webhook_sources WHERE id = %(id)s

-- name: has_unpaused_source
SELECT EXISTS (SELECT FROM webhook_sources WHERE paused_at IS NULL)

-- name: take_source_leases
-- Leases sources that no worker is relaying.
-- The new fencing token is at least the time in milliseconds,
-- so that even after this database is restored it exceeds the tokens of earlier lease holders, who may still run.
WITH free AS MATERIALIZED (
    SELECT s.id, s.deletions -> s.fencing_token::text AS deletions FROM webhook_sources s
     WHERE s.id <> ALL (%(passed_over)s::uuid[])
       AND s.paused_at IS NULL                                          -- guard: it is paused
       AND (s.lease_expires_at > fencepost_now()) IS NOT TRUE           -- guard: another worker relays it
       AND {is_environment_accepted}                                    -- guard: a copy would take the original's rows
     ORDER BY s.name LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE webhook_sources s
   SET worker_id = %(worker_id)s, lease_expires_at = fencepost_now() + %(lease)s,
       fencing_token = greatest(s.fencing_token + 1, date_part('epoch', fencepost_now()) * 1000)
  FROM free WHERE s.id = free.id
RETURNING s.id AS source_id, s.name, s.fencing_token, s.url_sealed, s.outbox_schema AS schema,
          s.keep_seconds, s.problem,
          date_part('epoch', fencepost_now() - s.caught_up_at) AS caught_up_ago,
          date_part('epoch', s.caught_up_at) + s.clock_ahead AS caught_up_by_source, s.checkpoint, free.deletions,
          date_part('epoch', fencepost_now() - s.shared_at) AS shared_ago

-- name: renew_source_leases
-- Renews leases and stores their relays' reports, whose times are given as seconds ago.
-- A figure that a relay has not measured yet keeps its stored value.
-- Returns the leases that are still held.
-- A locked source is skipped, so it delays no other.
-- A lease that is released during a backoff runs on without a worker, so that no worker tries early.
WITH reports AS MATERIALIZED (
    SELECT r.*, (%(problems)s::text[])[r.place] AS problem, (%(warnings)s::text[])[r.place] AS warnings
      FROM jsonb_to_recordset(%(reports)s::jsonb) AS r(
               place integer, id uuid, token bigint, backlog bigint, lag float8, read_ago float8, caught_up_ago float8,
               caught_up_by_source float8, checkpoint jsonb, deletions jsonb, shared_ago float8, backoff float8)
),
locked AS MATERIALIZED (
    SELECT r.* FROM reports r CROSS JOIN webhook_sources s
     WHERE s.id = r.id
       AND s.fencing_token = r.token                                    -- guard: the lease was lost
       FOR NO KEY UPDATE OF s SKIP LOCKED
),
renewed AS (
    UPDATE webhook_sources s
       SET lease_expires_at = t.now + %(lease)s + make_interval(secs => r.backoff),
           worker_id = CASE WHEN r.backoff = 0 THEN s.worker_id END,
           problem = r.problem, warnings = coalesce(string_to_array(r.warnings, chr(10)), s.warnings),
           checkpoint = r.checkpoint, shared_at = t.now - make_interval(secs => r.shared_ago),
           deletions = CASE WHEN %(lease)s = interval '0' THEN jsonb_build_object(r.token, r.deletions) END,
           backlog = coalesce(r.backlog, s.backlog), lag_seconds = coalesce(r.lag, s.lag_seconds),
           read_at = coalesce(t.now - make_interval(secs => r.read_ago), s.read_at),
           caught_up_at = coalesce(t.now - make_interval(secs => r.caught_up_ago), s.caught_up_at),
           clock_ahead = coalesce(r.caught_up_by_source - date_part('epoch', t.now) + r.caught_up_ago, s.clock_ahead)
      FROM locked r CROSS JOIN {now_subquery} t
     WHERE s.id = r.id
    RETURNING s.id
)
SELECT r.id, renewed.id IS NOT NULL
  FROM reports r JOIN webhook_sources s ON s.id = r.id LEFT JOIN renewed ON renewed.id = r.id
 WHERE renewed.id IS NOT NULL OR s.fencing_token = r.token
