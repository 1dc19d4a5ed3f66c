-- What a change to a subscription, a tenant or a hold does to the replays under way.

-- name: withdraw_from
SELECT webhook_withdraw_from(%(subs)s::uuid[])

-- name: lock_replays
-- It waits for a turn that is under way, which has not seen the change.
SELECT r.id FROM webhook_replays r
 WHERE (r.state = 'RUNNING' OR %(with_self_paused)s AND r.state = 'PAUSED' AND r.paused_reason IS NOT NULL)
   AND EXISTS (SELECT FROM webhook_replay_parts p
                WHERE p.replay_id = r.id AND p.next_batch_at IS NOT NULL
                  AND (%(sub)s::uuid IS NULL OR p.subscription_id = %(sub)s))
 ORDER BY r.id
   FOR NO KEY UPDATE OF r

-- name: end_waits
WITH
woken AS (
    UPDATE webhook_replay_parts p SET waits_for = NULL, next_batch_at = '-infinity'
     WHERE p.replay_id = ANY (%(ids)s) AND p.waits_for IS NOT NULL
       AND (%(sub)s::uuid IS NULL OR p.subscription_id = %(sub)s)
    RETURNING p.replay_id
)
UPDATE webhook_replays SET waits_for = NULL, next_batch_at = '-infinity' WHERE id IN (SELECT replay_id FROM woken)

-- name: end_own_pauses
-- A replay whose other parts are all paused pauses again in its next turn.
WITH
woken AS (
    UPDATE webhook_replay_parts p SET paused_reason = NULL, recent = '{}', next_batch_at = '-infinity'
     WHERE p.replay_id = ANY (%(ids)s) AND p.subscription_id = %(sub)s AND p.paused_reason IS NOT NULL
    RETURNING p.replay_id
)
UPDATE webhook_replays SET state = 'RUNNING', paused_reason = NULL, next_batch_at = '-infinity'
 WHERE id IN (SELECT replay_id FROM woken)
