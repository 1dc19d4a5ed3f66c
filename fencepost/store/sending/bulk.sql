-- What bulk replays, backfills and discards share.
-- A draft fixes which deliveries the action covers and counts them, then workers run it in batches.
-- A batch locks the action's row: other workers skip it, and a pause or cancel waits for the batch to end.

-- name: masked_failure_column
CASE WHEN fencepost_tenant() IS NULL OR {0} IS NULL THEN {0} ELSE 'there was a problem on our side' END AS failure

-- name: column_masked_unless_own
-- An operator can start a tenant's draft.
-- The tenant sees started_by and reason only if the start is in the tenant's own audit log.
CASE WHEN fencepost_tenant() IS NULL OR {started_at} IS NULL
       OR (SELECT true FROM (SELECT target, action, outcome FROM webhook_operator_actions) o
            WHERE o.target = {id}::text AND o.action IN ('replay.start', 'discard.start') AND o.outcome = 'done'
            LIMIT 1)
     THEN {column} ELSE {other} END AS {name}

-- name: get_bulk_action
SELECT {columns} FROM {table} WHERE id = %(id)s

-- name: get_actions
SELECT {columns} FROM {table} WHERE id = ANY (%(ids)s)

-- name: list_non_draft_actions
SELECT {columns}
  FROM {table}
 WHERE started_at IS NOT NULL AND {keyset}   -- started_at excludes drafts, even cancelled ones
 ORDER BY {order}
 LIMIT %(limit)s

-- name: lock_action
-- Locks a bulk action's row, so that operators' changes and the workers' batches run one at a time.
SELECT {columns} FROM {table} WHERE id = %(id)s FOR NO KEY UPDATE

-- name: start_action
UPDATE {table}
   SET {values}, started_by = %(actor)s, started_at = fencepost_now()
 WHERE id = %(id)s
   AND state = 'DRAFT'                                 -- guard: started once
RETURNING {columns}

-- name: pause_resume_or_cancel
UPDATE {table}
   SET {values}, finished_at = CASE WHEN %(state)s = 'CANCELLED' THEN fencepost_now() END
 WHERE id = %(id)s
   AND state = ANY (%(from_states)s)              -- guard: not finished meanwhile
RETURNING {columns}

-- name: resume_replay_parts
-- Each part starts afresh, so that old failures cannot pause it again.
-- It may have withdrawn deliveries, so its front is not known until its next turn.
UPDATE webhook_replay_parts
   SET paused_reason = NULL, recent = '{}', successes = 0, measured_at = NULL, waits_for = NULL,
       front_position = 0, front_id = '00000000-0000-0000-0000-000000000000', next_batch_at = '-infinity'
 WHERE replay_id = %(id)s AND next_batch_at IS NOT NULL

-- name: list_running_actions
SELECT {columns} FROM {table} WHERE state = 'RUNNING' OR state = 'PAUSED' AND {with_paused}
 ORDER BY state = 'PAUSED', CASE state WHEN 'RUNNING' THEN id END, id DESC LIMIT %(maximum)s

-- name: is_unchanged_since_original_draft
-- For a draft that continues an earlier replay:
-- counts only deliveries that are unchanged since that replay was drafted.
-- This is is_unchanged_since_draft without the test on xmin, which tenants' views do not have.
{conditions}
AND d.updated_at < (SELECT r.created_at FROM webhook_replays r WHERE r.id = %(original)s)
    + CASE WHEN pg_visible_in_snapshot(d.moved_in, (SELECT r.snapshot FROM webhook_replays r WHERE r.id = %(original)s))
           THEN interval '1 minute' ELSE interval '0' END

-- name: failed_since_condition
-- A delivery that is RETRIED or in the DLQ was last written when it failed,
-- so that write gives the time of its failure.
{conditions} AND d.last_error IS NOT NULL AND d.updated_at >= %(failed_since)s

-- name: published_before_condition
-- A delivery is created after its event, hours later if no worker ran, so the event's time must be checked too.
-- The bound on event_id (see backfill_range_condition) avoids that lookup for events that are clearly too new.
{conditions} AND (d.created_at < %(published_before)s
                  OR d.event_id < (SELECT fencepost_uuid7_floor(%(published_before)s + interval '1 hour'))
                     AND (SELECT e.created_at FROM webhook_events e WHERE e.id = d.event_id) < %(published_before)s
                  OR d.event_id IN (SELECT id FROM webhook_misdated_events(NULL, %(published_before)s)))

-- name: lock_out_expiry
-- Keeps the dead letters that a draft counts from expiring before it is committed. See history/expiry.sql.
SELECT pg_advisory_xact_lock_shared(hashtextextended('webhook_drafts', 0))
