-- The rows of an outbox table that the relay has finished: deleting, keeping and requeuing them.

-- name: is_kept
-- A row with a zero time, such as Go's year 1, still waits. One with 'infinity' is too large to copy.
relayed_at >= '2000-01-01' AND relayed_at < 'infinity'

-- name: is_unchanged
concat(id::bigint, '/', event_id::uuid) = ANY (%(pairs)s::text[])

-- name: expired
-- The relayed rows whose time to be kept in the outbox is over. Only the oldest are scanned, so the query is quick while none has
-- expired. Run delete_forgotten first.
SELECT * FROM (SELECT * FROM {table} o WHERE o.id > %(after)s::bigint AND {is_kept} ORDER BY o.id LIMIT %(limit)s) o
 WHERE (o.tenant = ANY (%(held)s::text[])) IS NOT TRUE
   AND o.relayed_at <= %(before)s::timestamptz                 -- guard: a failover of our database could still lose its event

-- name: delete
DELETE FROM {table}
 WHERE id = ANY (%(ids)s::bigint[])
   AND {is_unchanged}                                          -- guard: ids repeat after the source is restored

-- name: mark
UPDATE {table} SET relayed_at = %(at)s::timestamptz
 WHERE id = ANY (%(ids)s::bigint[])
   AND {is_unchanged}                                          -- guard: ids repeat after the source is restored

-- name: unmark
-- Requeues relayed rows whose events a node may have lost. Returns the last id that was scanned, and how many rows were requeued.
WITH
kept AS MATERIALIZED (SELECT id, relayed_at FROM {table} WHERE id > %(after)s::bigint ORDER BY id LIMIT %(limit)s),
unmarked AS (
    UPDATE {table} SET relayed_at = NULL
     WHERE id = ANY (ARRAY(SELECT id FROM kept WHERE {is_kept} AND (relayed_at <= %(since)s::timestamptz) IS NOT TRUE))
    RETURNING id
)
SELECT (SELECT max(id) FROM kept), (SELECT count(*) FROM unmarked)

-- name: delete_forgotten
-- Deletes rows that were relayed so long ago that retention may have deleted their events. If relayed again, such rows would not be
-- recognised as duplicates.
DELETE FROM {table}
 WHERE id = ANY (ARRAY(SELECT o.id
                         FROM (SELECT id, relayed_at FROM {table} WHERE id > %(after)s::bigint AND {is_kept}
                                ORDER BY id LIMIT %(limit)s) o
                        WHERE o.relayed_at < %(forgotten)s::timestamptz))
RETURNING true

-- name: oversized
SELECT * FROM {table} o WHERE o.id = %(id)s::bigint AND o.relayed_at = 'infinity'

-- name: delete_left
DELETE FROM {table}
 WHERE id = ANY (%(ids)s::bigint[])
   AND relayed_at = 'infinity'                                 -- guard: another row has this id after the source is restored
