-- Bulk discards: a draft fixes scope and number, then the deliveries are given up in batches.

-- name: draft_discard
-- Snapshot and counts are of the same moment: what moves later is not in it, whoever committed first.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
counted AS MATERIALIZED (
    SELECT count(*) AS matched,
           count(*) FILTER (WHERE d.current_state IN ('ENCRYPTED', 'RETRIED', 'DLQ')
                              AND d.discarded_at IS NULL) AS eligible
      FROM webhook_deliveries d
     WHERE {conditions}
)
INSERT INTO webhook_discards
       (id, filter, snapshot, reason, matched, eligible, created_by, created_at, expires_at)
SELECT fencepost_uuid7(t.now), %(filter)s, pg_current_snapshot(), %(reason)s, c.matched, c.eligible, %(actor)s, t.now,
       t.now + %(life)s
  FROM counted c CROSS JOIN t
RETURNING {columns}

-- name: list_running
SELECT {columns} FROM webhook_discards WHERE state = 'RUNNING' ORDER BY id LIMIT %(most)s

-- name: is_any_running
SELECT EXISTS (SELECT FROM webhook_discards WHERE state = 'RUNNING')

-- name: take_running
-- The lock is the claim: other workers pass over it, and a cancel waits for the end of the batch.
SELECT {columns}
  FROM webhook_discards r
 WHERE state = 'RUNNING'
 -- Those that wait for a locked delivery come last, and take turns.
 ORDER BY CASE WHEN EXISTS (SELECT FROM webhook_refused_rows n WHERE n.is_locked AND r.id = ANY (n.bulk_ids))
               THEN random() END NULLS FIRST, id
 LIMIT 1
   FOR NO KEY UPDATE SKIP LOCKED

-- name: rewind_for_unlocked
-- When deliveries that were locked are free, start from the beginning. What has moved since the draft is not picked again.
WITH freed AS (
    DELETE FROM webhook_refused_rows n
     WHERE n.is_locked AND %(discard_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id
                      FOR NO KEY UPDATE SKIP LOCKED)
    RETURNING n.id
)
UPDATE webhook_discards SET last_id = NULL WHERE id = %(discard_id)s AND EXISTS (SELECT FROM freed)

-- name: picked
picked AS MATERIALIZED (
    SELECT d.id
      FROM webhook_deliveries d
     WHERE {conditions}
       AND {guard}
       AND d.current_state IN ('ENCRYPTED', 'RETRIED', 'DLQ') AND d.discarded_at IS NULL
       AND d.id NOT IN (SELECT n.id FROM webhook_refused_rows n WHERE %(discard_id)s = ANY (n.bulk_ids))
       AND d.id > coalesce((SELECT r.last_id FROM webhook_discards r WHERE r.id = %(discard_id)s),
                           '00000000-0000-0000-0000-000000000000')
     ORDER BY d.id
     LIMIT %(limit)s
)

-- name: discard_batch
-- Deliveries, trail, counters and the place to go on from: one statement.
WITH
{picked},
{moves},
-- It does not end while a delivery that it passed over is still locked.
locked AS MATERIALIZED (
    SELECT FROM webhook_refused_rows n
     WHERE n.is_locked AND %(discard_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id OFFSET 0)
     LIMIT 1
),
done AS MATERIALIZED (
    SELECT (SELECT count(*) FROM moved) AS discarded,
           (SELECT count(*) FROM picked) < %(limit)s AND NOT EXISTS (SELECT FROM locked) AS is_last,
           (SELECT id FROM picked ORDER BY id DESC LIMIT 1) AS last_id
)
UPDATE webhook_discards r
   SET discarded = r.discarded + b.discarded,
       last_id = coalesce(b.last_id, r.last_id),
       state = CASE WHEN b.is_last THEN 'DONE' ELSE r.state END,
       finished_at = CASE WHEN b.is_last THEN t.now END,
       -- Who left their state since the draft are not met any more: what is left over at the end.
       skipped = CASE WHEN b.is_last THEN r.eligible - r.discarded - b.discarded ELSE r.skipped END
  FROM done b CROSS JOIN t
 WHERE r.id = %(discard_id)s
   AND r.state = 'RUNNING'                             -- guard: not cancelled
RETURNING {columns}
