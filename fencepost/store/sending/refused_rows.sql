-- Rows that the database refuses to write.
-- Each step of a worker (claim, reap, ...) skips its refused rows until their retry_at:
--   AND d.id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'reap' AND r.retry_at > now)

-- name: record_database_refusals
-- Records refused rows. A row's retry delay equals the time since its first refusal, within the given bounds.
INSERT INTO webhook_refused_rows AS r (step, id, error, since, refused_at, retry_at)
SELECT %(step)s, i.id, i.error, t.now, t.now, t.now + %(shortest)s
  FROM unnest(%(ids)s::uuid[], %(errors)s::text[]) AS i(id, error)
 CROSS JOIN {now_subquery} t
 ORDER BY i.id
ON CONFLICT (step, id) DO UPDATE
   SET error = excluded.error, refused_at = excluded.refused_at,
       retry_at = excluded.refused_at + greatest(%(shortest)s, least(%(longest)s, excluded.refused_at - r.since));

-- name: read_refused_row_groups
SELECT r.step, r.error, count(*) AS count, min(r.since) AS since, min(r.id::text)::uuid AS example,
       bool_or(r.is_locked) AS is_locked
  FROM webhook_refused_rows r
 GROUP BY r.step, r.error
 ORDER BY count(*) DESC, r.step, r.error
 LIMIT %(few)s;

-- name: read_refusals_of_row
-- The refusals of one delivery or event.
-- A refusal is ignored if the delivery has changed state since, and so is no longer stuck.
SELECT r.step, r.error, 1 AS count, r.since, r.id AS example, r.is_locked
  FROM webhook_refused_rows r
 WHERE r.step = ANY (%(steps)s) AND r.id = %(id)s
   AND NOT EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = %(id)s AND d.updated_at > r.refused_at)
 ORDER BY r.step;

-- name: clear_refusals_of_rows
DELETE FROM webhook_refused_rows WHERE step = %(step)s AND id = ANY (%(ids)s::uuid[]);

-- name: delete_stale_refusals
-- Deletes the obsolete records of writes that the database refused.
-- A retry_at long past means that the write has since worked.
-- Bulk actions and retention do not retry at retry_at, so their records stay for a week,
-- or until the delivery has changed state or the event is deleted.
DELETE FROM webhook_refused_rows
 WHERE (step, id) IN (
       SELECT r.step, r.id FROM webhook_refused_rows r
        WHERE r.refused_at < fencepost_now() - interval '7 days'
           OR CASE WHEN r.step IN ('replay', 'discard')
                   THEN (SELECT d.updated_at > r.refused_at FROM webhook_deliveries d WHERE d.id = r.id) IS NOT FALSE
                   WHEN r.step = 'expire' THEN (SELECT e.id FROM webhook_events e WHERE e.id = r.id) IS NULL
                   ELSE r.retry_at < fencepost_now() - %(after)s END
        LIMIT %(limit)s
          FOR UPDATE OF r SKIP LOCKED);
