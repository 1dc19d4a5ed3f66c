-- Edits on their way from the owner to the other nodes. edits.py explains the steps.

-- name: list_ids_edited_in_transaction
SELECT DISTINCT subject FROM webhook_new_edits WHERE made_in = pg_current_xact_id_if_assigned()

-- name: read_edits_after_mark
SELECT json_agg(e)::text FROM webhook_edits e WHERE e.mark > %(after)s

-- name: record_missing_edits
SELECT webhook_take_edits(%(edits)s::json)

-- name: list_missing_edit_kinds
-- The kinds of edit that a node lacks and is affected by.
-- An edit of a tenant affects the tenant's node or, during a move, both.
SELECT DISTINCT e.kind
  FROM webhook_edits e
 WHERE e.mark > %(after)s AND (%(subjects)s::text[] IS NULL OR e.subject = ANY (%(subjects)s))
   AND (e.tenant IN ('', '*')
        OR (SELECT t.node FROM webhook_tenants t WHERE t.id = e.tenant) = %(node)s
        OR (SELECT %(node)s IN (m.source, m.target) FROM webhook_moves m WHERE m.tenant = e.tenant))

-- name: lacks_token_or_session_edit
SELECT EXISTS (SELECT FROM webhook_holds WHERE kind IN ('token', 'login') AND subject = ANY (%(subjects)s))

-- name: are_events_embargoed
SELECT webhook_held_tenants() && ARRAY[%(tenant)s, '*']
