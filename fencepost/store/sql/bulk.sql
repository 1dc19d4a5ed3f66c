-- Bulk actions: what the tables of replays and of discards have in common. How a draft counts, and what a batch
-- does, stands in the file of each.

-- name: get_one
SELECT {columns} FROM {table} WHERE id = %(id)s

-- name: list_started
SELECT {columns}
  FROM {table}
 WHERE started_at IS NOT NULL AND {keyset}   -- neither drafts nor those that were dropped as such
 ORDER BY {order}
 LIMIT %(limit)s

-- name: lock_one
-- Two who press at once, or one and the worker's batch, follow each other.
SELECT {columns} FROM {table} WHERE id = %(id)s FOR NO KEY UPDATE

-- name: start
UPDATE {table}
   SET {values}, started_by = %(actor)s, started_at = fencepost_now()
 WHERE id = %(id)s
   AND state = 'DRAFT'                                 -- guard: started once
RETURNING {columns}

-- name: move
UPDATE {table}
   SET {values}, finished_at = CASE WHEN %(state)s = 'CANCELLED' THEN fencepost_now() END
 WHERE id = %(id)s
   AND state = ANY (%(from_states)s)                   -- guard: not finished meanwhile
RETURNING {columns}

-- name: fail
UPDATE {table}
   SET state = 'FAILED', failure = %(failure)s, finished_at = fencepost_now()
 WHERE id = %(id)s AND state = 'RUNNING'

-- name: unmoved_since_draft
-- The last move is in the draft's snapshot: never more than was counted and confirmed. Transaction ids are those of one
-- cluster, and a dump brings them into another, where the count may be lower:
-- - A restored row then has a higher id than the transaction that restored it, its xmin. A later draft includes it.
-- - Moves that are made there may have ids that an earlier draft's snapshot includes. They are later than the draft; the
--   minute is for clocks that were set back.
(CASE WHEN pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM {table} r WHERE r.id = {id}))
      THEN d.updated_at < (SELECT r.created_at + interval '1 minute' FROM {table} r WHERE r.id = {id})
      ELSE d.updated_at < (SELECT r.created_at FROM {table} r WHERE r.id = {id})
       -- Both as ages: xmin is the lower half of an id.
       AND (SELECT n.id - d.moved_in::text::bigint < ((n.id - d.xmin::text::bigint) & 4294967295)
              FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS id) n) END)

-- name: lock_free
SELECT d.id FROM webhook_deliveries d WHERE d.id = ANY (%(ids)s::uuid[]) FOR NO KEY UPDATE SKIP LOCKED

-- name: read_picked
WITH {picked} SELECT id FROM picked

-- name: try_moves
WITH
picked AS MATERIALIZED (SELECT d.id, d.seq, 0 AS place FROM webhook_deliveries d WHERE d.id = ANY (%(ids)s::uuid[])),
{moves}
SELECT id FROM moved

-- name: count_set_aside
SELECT count(*) FROM webhook_refused_rows WHERE %(id)s = ANY (bulk_ids)

-- name: pass_over
UPDATE webhook_refused_rows
   SET bulk_ids = bulk_ids || %(id)s::uuid, is_locked = id = ANY (%(locked)s::uuid[])
 WHERE step = %(step)s AND id = ANY (%(ids)s::uuid[])
