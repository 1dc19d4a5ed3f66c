-- What the batches of replays and discards share.

-- name: mark_action_failed
UPDATE {table}
   SET state = 'FAILED', failure = %(failure)s, finished_at = fencepost_now()
 WHERE id = %(id)s AND state = 'RUNNING'

-- name: is_unchanged_since_draft
-- The delivery's last transition must be visible in the draft's snapshot,
-- so an action never exceeds the count in its draft.
-- Restoring a dump into a cluster with a lower transaction counter adds two cases:
-- - A restored row's moved_in (the transaction of its last transition) is higher than its xmin,
--   the restoring transaction.
--   A draft made after the restore includes the row.
-- - A new transition may have a transaction id that an older draft's snapshot includes, so it is excluded by time.
--   The extra minute allows for clocks that were set back.
(CASE WHEN pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM {table} r WHERE r.id = {id}))
      THEN d.updated_at < (SELECT r.created_at + interval '1 minute' FROM {table} r WHERE r.id = {id})
      ELSE d.updated_at < (SELECT r.created_at FROM {table} r WHERE r.id = {id})
       -- Whether moved_in is higher than xmin.
       -- Compare their ages, because xmin has only the lower 32 bits of a transaction id.
       AND (SELECT n.id - d.moved_in::text::bigint < ((n.id - d.xmin::text::bigint) & 4294967295)
              FROM (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS id) n) END)

-- name: try_lock_deliveries
SELECT d.id FROM webhook_deliveries d WHERE d.id = ANY (%(ids)s::uuid[]) FOR NO KEY UPDATE SKIP LOCKED

-- name: read_picked_delivery_ids
WITH {picked_ctes} SELECT id FROM picked

-- name: try_transitions
WITH
picked AS MATERIALIZED (SELECT d.id, d.seq, 0 AS place FROM webhook_deliveries d WHERE d.id = ANY (%(ids)s::uuid[])),
{transition_ctes}
SELECT id FROM moved

-- name: count_refused_rows_of_action
SELECT count(*) FROM webhook_refused_rows WHERE %(id)s = ANY (bulk_ids)

-- name: skip_rows_in_action
UPDATE webhook_refused_rows
   SET bulk_ids = bulk_ids || %(id)s::uuid, is_locked = id = ANY (%(locked)s::uuid[])
 WHERE step = %(step)s AND id = ANY (%(ids)s::uuid[])
