-- The rows of an outbox table that the relay has finished: deleting, keeping and requeuing them.

-- name: is_relayed_and_kept
-- A row with a zero time, such as Go's year 1, still waits. One with 'infinity' is too large to copy.
relayed_at >= '2000-01-01' AND relayed_at < 'infinity'

-- name: is_unchanged
-- A row that is too large to read has no checksum.
CASE WHEN id = ANY (%(left_ids)s::bigint[]) THEN concat(id::bigint, '/', event_id::uuid) = ANY (%(left_pairs)s::text[])
     ELSE {checksum} = ANY (%(checksums)s::bigint[]) END

-- name: list_kept_rows
-- The first kept rows among the next max_scanned, each with its relayed_at if it is due for deletion.
-- A time that is far ahead, or long before the insert, was written by the application:
-- it is returned as minus infinity.
SELECT id::bigint,
       CASE WHEN relayed_at > %(before)s::timestamptz + interval '2 days' THEN '-infinity'
            WHEN relayed_at > %(before)s::timestamptz THEN NULL
            WHEN published_at > relayed_at + interval '1 day' THEN '-infinity'
            ELSE date_part('epoch', relayed_at::timestamptz) END
  FROM (SELECT id, published_at, relayed_at FROM {table} WHERE id > %(after)s::bigint
         ORDER BY id LIMIT %(max_scanned)s) o
 WHERE {is_relayed_and_kept}
 ORDER BY o.id LIMIT %(limit)s

-- name: find_scan_end
SELECT CASE WHEN (SELECT id FROM {table} WHERE id > %(after)s::bigint ORDER BY id DESC LIMIT 1)::numeric
                 - (SELECT id FROM {table} WHERE id > %(after)s::bigint ORDER BY id LIMIT 1) >= %(max_scanned)s
            THEN (SELECT o.id::bigint FROM {table} o WHERE o.id > %(after)s::bigint
                   ORDER BY o.id OFFSET %(max_scanned)s - 1 LIMIT 1) END

-- name: expired_rows_query
SELECT * FROM {table} o WHERE o.id = ANY (%(ids)s::bigint[]) AND {is_relayed_and_kept}

-- name: delete_rows
DELETE FROM {table}
 WHERE id = ANY (%(ids)s::bigint[])
   AND {is_unchanged}                                          -- guard: it was updated, or a restore has reused its id

-- name: commit_durably
SELECT set_config('synchronous_commit', 'local', true);

-- name: mark_relayed
UPDATE {table} SET relayed_at = %(at)s::timestamptz
 WHERE id = ANY (%(ids)s::bigint[])
   AND {is_unchanged}                                          -- guard: it was updated, or a restore has reused its id

-- name: list_ids_relayed_since
-- The rows among the next max_scanned that were kept after a time, or are too large to copy.
SELECT id::bigint
  FROM (SELECT id, relayed_at FROM {table} WHERE id > %(after)s::bigint ORDER BY id LIMIT %(max_scanned)s) o
 WHERE relayed_at > %(since)s::timestamptz
   AND (relayed_at < now() + interval '2 days' OR relayed_at = 'infinity')   -- guard: the mark is the application's own
 ORDER BY o.id LIMIT %(limit)s

-- name: rows_by_id_query
SELECT * FROM {table} o WHERE o.id = ANY (%(ids)s::bigint[])

-- name: requeue_rows
UPDATE {table} SET relayed_at = NULL
 WHERE id = ANY (%(ids)s::bigint[]) AND (isfinite(relayed_at) OR id = ANY (%(left_ids)s::bigint[]))
RETURNING true

-- name: oversized_row_query
SELECT * FROM {table} o WHERE o.id = %(id)s::bigint AND o.relayed_at = 'infinity'
