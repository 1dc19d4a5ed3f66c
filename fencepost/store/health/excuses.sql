-- Takes the failures that we caused off incidents. Writers hold the lock of try_lock_incidents in tracking.sql.

-- name: excuse_wrong_events
-- Excuse an incident for as long as all that has failed since its last success is on hold or discarded as wrong.
-- What is discarded in another way during a hold stays excused.
-- Return the subscriptions for which all of it is wrong. The newest 1,000 failed deliveries stand for all.
WITH
judged AS MATERIALIZED (
    SELECT i.id, i.subscription_id, f.*
      FROM webhook_incidents i
     CROSS JOIN LATERAL (
           SELECT bool_and(d.is_wrong) AS is_wrong, bool_and(d.is_wrong OR d.is_on_hold) IS TRUE AS is_excused
             FROM (SELECT {is_type_on_hold(d.event_type)} OR d.discarded_at IS NOT NULL AND {is_excused} AS is_on_hold,
                          d.discarded_at IS NOT NULL
                          AND (SELECT true FROM webhook_discarded_events x
                                WHERE x.event_id = d.event_id LIMIT 1) IS TRUE AS is_wrong
                     FROM (SELECT * FROM webhook_deliveries d
                            WHERE d.subscription_id = i.subscription_id AND d.id >= i.oldest_delivery_id
                              AND d.last_error IS NOT NULL
                            ORDER BY d.id DESC LIMIT 1000) d
                    WHERE d.updated_at >= i.failing_since AND NOT {is_own_type(d.event_type)}
                   OFFSET 0) d) f
     WHERE i.closed_at IS NULL AND i.failing_since IS NOT NULL
       -- The deliveries are read only after a discard, or if the last failure suggests a change.
       AND (i.subscription_id = ANY (%(subs)s::uuid[])
            OR {is_excused} <> (
               (SELECT webhook_held_types() <> '{}')
               AND (SELECT {is_type_on_hold(d.event_type)} FROM webhook_deliveries d
                     WHERE d.id = i.last_failure_id) IS TRUE))
),
changed AS (
    UPDATE webhook_incidents i
       SET excused_at = CASE WHEN j.is_excused THEN fencepost_now() END, review_at = fencepost_now()
      FROM judged j
     WHERE i.id = j.id AND j.is_excused <> {is_excused}
)
SELECT j.subscription_id FROM judged j WHERE j.is_wrong

-- name: withdraw_failures
-- Delete these endpoints' incidents, because the failures were on our side.
-- An incident that was already announced, had opened earlier, is paused or has dead letters
-- is kept without these failures.
WITH deleted AS (
    DELETE FROM webhook_incidents i
     WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.closed_at IS NULL
       AND i.told_at IS NULL AND (i.opened_at < i.failing_since) IS NOT TRUE AND i.paused_at IS NULL
       AND NOT {has_dead_letters('infinity')}
    RETURNING i.id
),
relapses AS (
    DELETE FROM webhook_incident_steps s USING webhook_incidents i
     WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.closed_at IS NULL
       AND s.incident_id = i.id AND s.kind = 'relapsed' AND s.at >= i.failing_since
)
UPDATE webhook_incidents i
   SET failing_since = NULL, streak = 0, outage_since = NULL, down_since = NULL,
       pauses_at = NULL, review_at = fencepost_now(),
       excused_at = fencepost_now(), opened_at = coalesce(i.opened_at, fencepost_now()),
       minutes = '[]', failed = 0, delivered = 0, dead = 0,
       -- A before_streak from before the last success is out of date.
       (cause, status, last_failure_id, last_failure_seq, last_failure_at, succeeding_since, recovered_at, relapses) = (
           SELECT b.cause, b.status, b.last_failure_id, b.last_failure_seq, b.last_failure_at, b.succeeding_since,
                  b.recovered_at, b.relapses
             FROM jsonb_populate_record(
                      i, CASE WHEN (i.before_streak ->> 'last_success_at')::timestamptz = i.last_success_at
                              THEN i.before_streak ELSE '{}' END) b)
 WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.closed_at IS NULL AND i.id NOT IN (SELECT id FROM deleted)
