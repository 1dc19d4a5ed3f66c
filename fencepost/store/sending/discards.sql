-- Drafting and running bulk discards.

-- name: draft_discard
-- One statement counts the deliveries and stores its snapshot,
-- so the discard can exclude exactly the transitions that the count did not see.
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
SELECT fencepost_uuid7(t.now), %(filter)s, pg_current_snapshot(), %(reason)s, c.matched,
       c.eligible, %(actor)s, t.now, t.now + %(life)s
  FROM counted c CROSS JOIN t
RETURNING {columns}

-- name: is_any_discard_running
SELECT EXISTS (SELECT FROM webhook_discards WHERE state = 'RUNNING')

-- name: lock_running_discard
SELECT {columns}
  FROM webhook_discards r
 WHERE state = 'RUNNING'
 -- Discards that wait for a locked delivery come last, in random order, so that they cannot block other discards.
 ORDER BY CASE WHEN EXISTS (SELECT FROM webhook_refused_rows n WHERE n.is_locked AND r.id = ANY (n.bulk_ids))
               THEN random() END NULLS FIRST,
          id <= %(after)s, id                          -- the others take turns
 LIMIT 1
   FOR NO KEY UPDATE SKIP LOCKED

-- name: restart_discard_scan
-- Restart the discard's scan when a delivery that it skipped as locked has been unlocked.
-- No delivery is handled twice, because those that changed state since the draft are never picked.
WITH freed AS (
    DELETE FROM webhook_refused_rows n
     WHERE n.is_locked AND %(discard_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id
                      FOR NO KEY UPDATE SKIP LOCKED)
    RETURNING n.id
)
UPDATE webhook_discards SET last_id = NULL WHERE id = %(discard_id)s AND EXISTS (SELECT FROM freed)

-- name: find_discard_scan_end
-- The last delivery that a batch may read. Returns no row if the batch can reach the table's end.
SELECT d.id FROM webhook_deliveries d
 WHERE d.id > coalesce((SELECT r.last_id FROM webhook_discards r WHERE r.id = %(discard_id)s),
                       '00000000-0000-0000-0000-000000000000')
 ORDER BY d.id OFFSET %(looks)s - 1 LIMIT 1

-- name: up_to_scan_end_condition
{conditions} AND d.id <= %(edge)s

-- name: deliveries_to_discard_cte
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

-- name: run_discard_batch
-- Discards a batch of deliveries, and updates their trails and the discard's counters and cursor, in one statement.
WITH
{picked_ctes},
{transition_ctes},
-- Find a delivery that was skipped because it was locked. While there is one, the discard is not done.
locked AS MATERIALIZED (
    SELECT FROM webhook_refused_rows n
     WHERE n.is_locked AND %(discard_id)s = ANY (n.bulk_ids)
       AND EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = n.id OFFSET 0)
     LIMIT 1
),
done AS MATERIALIZED (
    SELECT (SELECT count(*) FROM moved) AS discarded,
           (SELECT count(*) FROM picked) < %(limit)s AND NOT EXISTS (SELECT FROM locked)
           AND %(edge)s::uuid IS NULL AS is_last,
           coalesce(CASE WHEN (SELECT count(*) FROM picked) < %(limit)s THEN %(edge)s::uuid END,
                    (SELECT id FROM picked ORDER BY id DESC LIMIT 1)) AS last_id
)
UPDATE webhook_discards r
   SET discarded = r.discarded + b.discarded,
       last_id = coalesce(b.last_id, r.last_id),
       state = CASE WHEN b.is_last THEN 'DONE' ELSE r.state END,
       finished_at = CASE WHEN b.is_last THEN t.now END,
       -- Deliveries that changed state since the draft are never picked,
       -- so whatever remains at the end counts as skipped.
       skipped = CASE WHEN b.is_last THEN r.eligible - r.discarded - b.discarded ELSE r.skipped END
  FROM done b CROSS JOIN t
 WHERE r.id = %(discard_id)s
   AND r.state = 'RUNNING'                        -- guard: not cancelled
RETURNING {columns}
