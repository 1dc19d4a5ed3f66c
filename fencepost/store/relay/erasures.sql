-- The removed tenants and erased events whose rows a source may still have. Triggers queue them.

-- name: list_queued_erasures
SELECT id, tenant, event, idempotency_key FROM webhook_source_erasures
 WHERE source IN (%(name)s, %(id)s) LIMIT %(limit)s

-- name: list_recreated_tenants
SELECT id, date_part('epoch', created_at) FROM webhook_tenants WHERE id = ANY (%(tenants)s) AND removed_at IS NULL

-- name: confirm_erasures
DELETE FROM webhook_source_erasures WHERE id = ANY (%(ids)s)

-- name: list_awaited_sources
SELECT s.name FROM webhook_sources s
 WHERE EXISTS (SELECT FROM webhook_source_erasures q WHERE q.source = s.name AND q.tenant = %(tenant)s)
    OR EXISTS (SELECT FROM webhook_source_refusals r
                WHERE r.source_id = s.id AND r.left_row_id IS NOT NULL AND r.tenant = %(tenant)s)
 ORDER BY s.name

-- name: prune_erasures_of_removed_sources
-- Deletes the old queued erasures of removed sources, which no relay will confirm.
-- They are no longer needed, because a relay deletes any row that was kept for this long.
DELETE FROM webhook_source_erasures
 WHERE id IN (SELECT q.id FROM webhook_source_erasures q
               WHERE q.queued_at < fencepost_now() - %(keep)s AND q.source NOT IN (SELECT name FROM webhook_sources)
               LIMIT %(limit)s)

-- name: read_encoding
-- This statement and the rest run on the source.
SELECT current_setting('server_encoding')

-- name: find_rows_to_erase
-- Text is compared as bytes, since the source's encoding may lack a character. An event's id may be derived from its
-- row, and then only its millisecond is known. An oversized row is deleted with its refusal.
SELECT o.id, CASE WHEN NOT {is_unrelayed} THEN date_part('epoch', o.relayed_at) END
  FROM {table} o
 WHERE o.id > %(after)s::bigint AND (o.id <= %(last)s::bigint OR %(last)s::bigint IS NULL)
   AND o.relayed_at IS DISTINCT FROM 'infinity'
   AND (convert_to(o.tenant, %(encoding)s) IN (SELECT unnest(%(tenants)s::bytea[]))
        OR convert_to(o.idempotency_key, %(encoding)s) IN (SELECT unnest(%(keys)s::bytea[]))
        OR substring(uuid_send(o.event_id::uuid) FOR 6) IN (SELECT unnest(%(id_times)s::bytea[]))
        OR greatest(floor(date_part('epoch', o.published_at) * 1000), 0) IN (SELECT unnest(%(milliseconds)s::float8[])))
 ORDER BY o.id LIMIT %(limit)s
