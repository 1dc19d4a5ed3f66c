-- The rows of sources that could not become events. A discarded row's id is kept, so that the row is recognised if it is read again.

-- name: record
-- Stores refused rows, and returns whether the source's lease is still held. A removed tenant's row is discarded at once.
WITH
source AS MATERIALIZED (
    SELECT s.id FROM webhook_sources s
     WHERE s.id = %(source_id)s
       AND s.fencing_token = %(fencing_token)s                 -- guard: the lease was lost
),
recorded AS (
    INSERT INTO webhook_source_refusals AS r (id, source_id, state, tenant, event_type, code, reason, sealed, left_row_id, published_at)
    SELECT i.id, s.id, CASE i.code WHEN 'tenant_removed' THEN 'discarded' ELSE 'refused' END, i.tenant, i.event_type, i.code, i.reason,
           i.sealed, i.left_row_id, fencepost_now() - make_interval(secs => i.age)
      FROM source s
     CROSS JOIN unnest(%(ids)s, %(tenants)s, %(event_types)s, %(codes)s, %(reasons)s, %(sealed)s, %(left_row_ids)s, %(ages)s)
           AS i(id, tenant, event_type, code, reason, sealed, left_row_id, age)
        ON CONFLICT (id) DO UPDATE
       SET state = excluded.state, code = excluded.code, reason = excluded.reason, sealed = excluded.sealed,
           left_row_id = excluded.left_row_id, refused_at = excluded.refused_at
     WHERE r.id = excluded.id
       AND r.state = 'retrying'                                -- guard: it was discarded meanwhile
)
SELECT EXISTS (SELECT FROM source)

-- name: list_retrying
WITH r AS (
    SELECT r.id, r.sealed, r.published_at FROM webhook_source_refusals r
     WHERE r.source_id = %(source_id)s AND r.state = 'retrying' AND r.left_row_id IS NULL
     ORDER BY r.published_at LIMIT %(limit)s
)
SELECT r.id, r.sealed, date_part('epoch', fencepost_now() - r.published_at)
  FROM (SELECT r.*, sum(length(r.sealed)) OVER (ORDER BY r.published_at, r.id) - length(r.sealed) AS before FROM r) r
 WHERE r.before < %(max_bytes)s
 ORDER BY r.published_at, r.id

-- name: list_left
SELECT id, left_row_id, state = 'retrying', date_part('epoch', fencepost_now() - published_at) FROM webhook_source_refusals
 WHERE source_id = %(source_id)s AND left_row_id IS NOT NULL AND state <> 'refused'
 ORDER BY published_at

-- name: forget_left
UPDATE webhook_source_refusals SET left_row_id = NULL WHERE id = ANY (%(ids)s) AND state = 'discarded'

-- name: forget_retried
DELETE FROM webhook_source_refusals
 WHERE id = ANY (%(ids)s)
   AND state = 'retrying'                                      -- guard: it was refused again

-- name: give_up_retry
UPDATE webhook_source_refusals SET state = 'refused', code = %(code)s, reason = %(reason)s WHERE id = %(id)s AND state = 'retrying'

-- name: retry_keyless
UPDATE webhook_source_refusals SET state = 'retrying' WHERE source_id = %(source_id)s AND state = 'refused' AND code = 'key_missing'

-- name: list_refusals
SELECT id, state = 'retrying' AS is_retrying, tenant, event_type, code, reason, published_at, refused_at
  FROM webhook_source_refusals
 WHERE source_id = %(source_id)s AND state IN ('refused', 'retrying') AND code = coalesce(%(code)s, code) AND {keyset}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: find
SELECT s.name, r.reason, r.state = 'discarded'
  FROM webhook_source_refusals r JOIN webhook_sources s ON s.id = r.source_id
 WHERE r.id = %(id)s

-- name: read_sealed
SELECT sealed, reason FROM webhook_source_refusals WHERE id = %(id)s AND source_id = %(source_id)s AND state <> 'discarded'

-- name: chosen
source_id = %(source_id)s AND state IN ('refused', 'retrying') AND (%(ids)s::uuid[] IS NULL OR id = ANY (%(ids)s))
AND code = coalesce(%(code)s, code) AND refused_at <= coalesce(%(until)s, refused_at)

-- name: retry
UPDATE webhook_source_refusals SET state = 'retrying' WHERE {chosen}

-- name: discard
UPDATE webhook_source_refusals SET state = 'discarded', sealed = NULL, refused_at = fencepost_now() WHERE {chosen}

-- name: erase
-- Discards the refused rows of removed tenants. If a removed tenant was created again, only rows published before its new
-- creation are discarded.
UPDATE webhook_source_refusals r SET state = 'discarded', sealed = NULL, code = 'tenant_removed', reason = %(reason)s
  FROM webhook_removals m JOIN webhook_tenants t ON t.id = m.tenant
 WHERE r.tenant = t.id AND r.state <> 'discarded' AND (t.removed_at IS NOT NULL OR r.published_at < t.created_at)

-- name: forget_discarded
DELETE FROM webhook_source_refusals
 WHERE id IN (SELECT r.id FROM webhook_sources s JOIN webhook_source_refusals r ON r.source_id = s.id
               WHERE r.state = 'discarded' AND r.published_at < fencepost_now() - %(keep)s AND r.refused_at < fencepost_now() - %(keep)s
                 AND r.left_row_id IS NULL
               LIMIT 10000)
