-- The rows of sources that could not become events. A discarded row's id and MAC are kept, so that the row is
-- recognised if it is read again. Every statement locks rows in id order, or skips locked ones.

-- name: store_refused_rows
-- Stores refused rows, and returns the ids that it stored, or NULL if the lease is lost.
-- A removed tenant's row is discarded.
WITH
source AS MATERIALIZED (
    SELECT s.id FROM webhook_sources s
     WHERE s.id = %(source_id)s
       AND s.fencing_token = %(fencing_token)s                 -- guard: the lease was lost
),
recorded AS (
    INSERT INTO webhook_source_refusals AS r
           (id, source_id, state, tenant, event_type, code, reason, sealed, mac, original_id, left_row_id, published_at)
    SELECT i.id, s.id, CASE i.code WHEN 'tenant_removed' THEN 'discarded' ELSE 'refused' END,
           i.tenant, i.event_type, i.code, i.reason,
           i.sealed, i.mac, i.original_id, i.left_row_id, fencepost_now() - make_interval(secs => i.age)
      FROM source s
     CROSS JOIN unnest(%(ids)s, %(tenants)s, %(event_types)s, %(codes)s, %(reasons)s, %(sealed)s, %(macs)s,
                       %(original_ids)s::uuid[], %(left_row_ids)s, %(ages)s)
           AS i(id, tenant, event_type, code, reason, sealed, mac, original_id, left_row_id, age)
     ORDER BY i.id
        ON CONFLICT (id) DO UPDATE
       SET state = excluded.state, code = excluded.code, reason = excluded.reason, sealed = excluded.sealed,
           mac = excluded.mac, left_row_id = excluded.left_row_id, refused_at = excluded.refused_at
     WHERE r.source_id = excluded.source_id
       AND r.state = 'retrying'                                -- guard: it was discarded meanwhile
    RETURNING r.id
)
SELECT (SELECT ARRAY(SELECT id FROM recorded) FROM source)

-- name: read_rows_to_retry
WITH r AS (
    SELECT r.id, r.original_id, r.sealed, r.published_at FROM webhook_source_refusals r
     WHERE r.source_id = %(source_id)s AND r.state = 'retrying' AND r.left_row_id IS NULL
     ORDER BY r.published_at LIMIT %(limit)s
)
SELECT r.id, r.original_id, r.sealed, date_part('epoch', fencepost_now() - r.published_at)
  FROM (SELECT r.*, sum(length(r.sealed)) OVER (ORDER BY r.published_at, r.id) - length(r.sealed) AS before FROM r) r
 WHERE r.before < %(max_bytes)s
 ORDER BY r.published_at, r.id

-- name: list_oversized_rows
SELECT id, original_id, left_row_id, state = 'retrying', date_part('epoch', fencepost_now() - published_at)
  FROM webhook_source_refusals
 WHERE source_id = %(source_id)s AND left_row_id IS NOT NULL AND state <> 'refused'
 ORDER BY published_at

-- name: mark_oversized_rows_deleted
UPDATE webhook_source_refusals SET left_row_id = NULL
 WHERE id = ANY (ARRAY(SELECT id FROM webhook_source_refusals
                        WHERE id = ANY (%(ids)s) AND state = 'discarded'
                        ORDER BY id FOR NO KEY UPDATE))

-- name: delete_resolved_refusals
DELETE FROM webhook_source_refusals
 WHERE id = ANY (ARRAY(SELECT id FROM webhook_source_refusals
                        WHERE id = ANY (%(ids)s)
                        ORDER BY id FOR UPDATE))
   AND state = 'retrying'                                      -- guard: it was refused again

-- name: mark_refused_again
UPDATE webhook_source_refusals SET state = 'refused', code = %(code)s, reason = %(reason)s
 WHERE id = %(id)s AND state = 'retrying'

-- name: retry_rows_that_lacked_key
UPDATE webhook_source_refusals SET state = 'retrying'
 WHERE id = ANY (ARRAY(SELECT id FROM webhook_source_refusals
                        WHERE source_id = %(source_id)s AND state = 'refused' AND code = 'key_missing'
                        ORDER BY id FOR NO KEY UPDATE))

-- name: list_refusals
SELECT id, state = 'retrying' AS is_retrying, tenant, event_type, code, reason, published_at, refused_at
  FROM webhook_source_refusals
 WHERE source_id = %(source_id)s AND state IN ('refused', 'retrying') AND code = coalesce(%(code)s, code) AND {keyset}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: find_refusal_of_event
SELECT s.name, r.reason, r.state = 'discarded'
  FROM webhook_source_refusals r JOIN webhook_sources s ON s.id = r.source_id
 WHERE r.id = %(id)s

-- name: reveal_refused_row
SELECT sealed, reason, original_id FROM webhook_source_refusals
 WHERE id = %(id)s AND source_id = %(source_id)s AND state <> 'discarded'

-- name: is_selected_open_refusal
source_id = %(source_id)s AND state IN ('refused', 'retrying') AND (%(ids)s::uuid[] IS NULL OR id = ANY (%(ids)s))
AND code = coalesce(%(code)s, code) AND refused_at <= coalesce(%(until)s, refused_at)

-- name: count_selected_rows
SELECT count(*) FROM webhook_source_refusals WHERE {is_selected_open_refusal}

-- name: retry_refused_rows
UPDATE webhook_source_refusals SET state = 'retrying'
 WHERE id = ANY (ARRAY(SELECT id FROM webhook_source_refusals
                        WHERE {is_selected_open_refusal}
                        ORDER BY id FOR NO KEY UPDATE))

-- name: discard_refused_rows
UPDATE webhook_source_refusals SET state = 'discarded', sealed = NULL, refused_at = fencepost_now()
 WHERE id = ANY (ARRAY(SELECT id FROM webhook_source_refusals
                        WHERE {is_selected_open_refusal}
                        ORDER BY id FOR NO KEY UPDATE))

-- name: erase_for_removed_tenants
-- Discards the refused rows of removed tenants.
-- If a removed tenant was created again, only rows published before its new creation are discarded.
UPDATE webhook_source_refusals
   SET state = 'discarded', sealed = NULL, mac = NULL, code = 'tenant_removed', reason = %(reason)s
 WHERE id = ANY (ARRAY(SELECT r.id FROM webhook_removals m
                         JOIN webhook_tenants t ON t.id = m.tenant
                         JOIN webhook_source_refusals r ON r.tenant = t.id
                        WHERE r.state <> 'discarded' AND (t.removed_at IS NOT NULL OR r.published_at < t.created_at)
                        ORDER BY r.id LIMIT %(limit)s FOR NO KEY UPDATE OF r))

-- name: prune_discarded_refusals
DELETE FROM webhook_source_refusals
 WHERE id IN (SELECT r.id FROM webhook_sources s JOIN webhook_source_refusals r ON r.source_id = s.id
               WHERE r.state = 'discarded' AND r.published_at < fencepost_now() - %(keep)s
                 AND r.refused_at < fencepost_now() - %(keep)s
                 AND r.left_row_id IS NULL
               LIMIT %(limit)s FOR UPDATE OF r SKIP LOCKED)
