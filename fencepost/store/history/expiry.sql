-- What workers discard on their own. Each selection skips locked deliveries: somebody may be replaying them.

-- name: try_lock_drafts
-- Fails while a bulk action is being drafted (lock_out_expiry in sending/bulk.sql), or another worker has a batch.
SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_drafts', 0))

-- name: discard_selection
WITH picked AS MATERIALIZED ({selection} LIMIT %(rows)s), {discard_ctes}
SELECT count(*) FROM moved

-- name: dead_letters_of_group(before)
-- Starting from the cached groups g means that no delivery is read while there is nothing to discard.
SELECT d.id FROM webhook_deliveries d
 WHERE d.subscription_id = g.subscription_id AND coalesce(d.last_error, '') = g.error
   AND coalesce(d.last_status, 0) = g.status AND {is_undiscarded_dead_letter} AND d.dead_at < {before}
   FOR NO KEY UPDATE SKIP LOCKED

-- name: of_removed_subscriptions
SELECT d.id
  FROM (SELECT g.* FROM webhook_dead_groups g JOIN webhook_subscriptions s ON s.id = g.subscription_id
         WHERE s.removed_at IS NOT NULL OFFSET 0) g
 CROSS JOIN LATERAL ({dead_letters_of_group('infinity')}) d
UNION ALL
-- No worker claims a paused tenant's deliveries, so they never become dead letters.
SELECT d.id
  FROM (SELECT s.id FROM webhook_tenants n JOIN webhook_subscriptions s ON s.tenant = n.id
         WHERE {is_tenant_paused} AND n.removed_at IS NULL AND s.removed_at IS NOT NULL OFFSET 0) s
 CROSS JOIN LATERAL (
       SELECT d.id FROM webhook_deliveries d WHERE d.subscription_id = s.id AND {is_waiting}
          FOR NO KEY UPDATE SKIP LOCKED) d

-- name: border
(SELECT fencepost_now() - %(keep)s)

-- name: older_than_limit
-- A bulk replay skips what was discarded since its draft, so its subscriptions wait for it.
-- They wait only so long for a paused replay or part, and not at all for a part that waits for something else.
SELECT d.id
  FROM webhook_dead_groups g
 CROSS JOIN LATERAL ({dead_letters_of_group({border})}) d
 WHERE g.first_at < {border}
   AND g.subscription_id NOT IN (
       SELECT p.subscription_id
         FROM webhook_replays r
         JOIN webhook_replay_parts p ON p.replay_id = r.id AND p.next_batch_at IS NOT NULL
        WHERE (r.state = 'RUNNING' AND p.waits_for IS NULL AND p.paused_reason IS NULL)
           OR (r.state IN ('RUNNING', 'PAUSED') AND p.waits_for IS NULL AND r.created_at > {border})
           OR (r.state = 'DRAFT' AND r.created_at > (SELECT fencepost_now() - %(draft_lifetime)s)))

-- name: list_erased_events
SELECT e.id FROM webhook_events e WHERE e.erased_at IS NOT NULL AND e.id > %(after)s ORDER BY e.id LIMIT %(rows)s

-- name: of_events
-- IS TRUE keeps the planner from the indexes of dead letters, which stale statistics show as empty.
SELECT d.id
  FROM unnest(%(events)s::uuid[]) AS e(id)
 CROSS JOIN LATERAL (
       SELECT d.id FROM webhook_deliveries d WHERE d.event_id = e.id AND ({is_undiscarded_dead_letter}) IS TRUE
          FOR NO KEY UPDATE SKIP LOCKED) d
