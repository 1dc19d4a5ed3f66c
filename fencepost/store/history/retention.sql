-- The functions called here are in migrations/schema/retention.sql.

-- name: expire_events
SELECT events, deliveries, is_over FROM webhook_expire_events(%(keep)s, %(size)s::int)

-- name: delete_expired_trails
SELECT webhook_expire_trail(%(keep)s, 10 * %(size)s::int)

-- name: read_position
SELECT last_id FROM webhook_retention

-- name: skip_next_event
-- Advance the retention pass beyond its next expired event, if there is one.
UPDATE webhook_retention r SET last_id = e.id
  FROM (SELECT id FROM webhook_events WHERE id > %(position)s ORDER BY id LIMIT 1) e
 WHERE e.id < fencepost_uuid7_floor(fencepost_now() - %(keep)s)
   AND r.last_id = %(position)s   -- guard: no other worker has got past it meanwhile
RETURNING e.id

-- name: is_table_locked
-- Whether a session holds or awaits a lock that stops all writes to one of our tables, as VACUUM FULL does.
SELECT EXISTS (
    SELECT FROM pg_locks l JOIN pg_class c ON c.oid = l.relation
     WHERE l.locktype = 'relation' AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
       AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
       AND {is_our_relation(c)})

-- name: read_retention_lag
SELECT greatest(interval '0', unseen.lag, kept.lag)
  FROM webhook_retention r
 CROSS JOIN LATERAL (SELECT fencepost_now() - coalesce(r.keep, %(keep)s) AS border) b
  -- Until the first batch after an upgrade, it is unknown which old events earlier passes had to keep.
  -- So the lag is at most the time for which that batch has been due.
  LEFT JOIN LATERAL (
       SELECT e.id, least(b.border - e.created_at, CASE WHEN r.keep IS NULL THEN fencepost_now() - r.due_at END) AS lag
         FROM webhook_events e
        WHERE e.id > greatest(r.last_id, r.passed_id)
        ORDER BY e.id LIMIT 1) unseen ON unseen.id < fencepost_uuid7_floor(b.border)
  -- Only a full pass rechecks the events that were kept. Their lag is at most the time that this pass is overdue.
  LEFT JOIN LATERAL (
       SELECT least(b.border - e.created_at, fencepost_now() - r.full_due_at) AS lag
         FROM webhook_events e
        WHERE e.id > CASE WHEN r.kept_rows IS NULL THEN '00000000-0000-0000-0000-000000000000' ELSE r.last_id END
          AND e.id < r.passed_id AND isfinite(r.full_due_at)
        ORDER BY e.id LIMIT 1) kept ON true
 LIMIT 1
