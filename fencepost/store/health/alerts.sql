-- Alert rules. They ignore deliveries of Fencepost's own events, so one alert cannot trigger another.
-- The cost of evaluating a rule does not depend on the number of deliveries.

-- name: is_evaluation_due
-- The last evaluation is in the future if the clock has been set back since.
SELECT e.at IS NULL OR e.at > fencepost_now() OR fencepost_now() - e.at >= %(interval)s FROM webhook_alerts_evaluated e

-- name: try_lock_for_evaluation
-- Take the lock in a statement of its own, so that later statements see what the previous lock holder committed.
SELECT pg_try_advisory_xact_lock(hashtextextended('webhook_alerts', 0)) AS is_ours

-- name: count_recent_dead_letters
-- Count the recent dead letters that have not been replayed or discarded, and can still be sent.
-- The second column counts the rows that were read, which may have reached the limit.
SELECT count(*) FILTER (WHERE d.counts AND s.removed_at IS NULL), count(*)
  FROM (SELECT d.subscription_id,
               d.discarded_at IS NULL AND NOT {is_own_type(d.event_type)}
               -- Usually no event is erased, so checking that first saves the lookups.
               AND (SELECT true FROM webhook_events e
                     WHERE (SELECT true FROM webhook_events WHERE erased_at IS NOT NULL LIMIT 1)
                       AND e.id = d.event_id AND e.erased_at IS NOT NULL) IS NULL AS counts
          FROM webhook_deliveries d
         WHERE d.dead_at >= fencepost_now() - %(death_window)s
         ORDER BY d.dead_at DESC
         LIMIT %(maximum)s) d
  LEFT JOIN webhook_subscriptions s ON s.id = d.subscription_id

-- name: subscriptions_with_local_errors
-- The subscriptions whose requests fail inside the worker. They raise deliveries.blocked, so other rules skip them.
SELECT r.subscription_id FROM webhook_releases r
 WHERE r.reason IN ('local_error', 'url_forbidden') AND r.due_at > (SELECT fencepost_now() - %(late)s)
   AND {may_skip}

-- name: may_skip
-- A rule skips nothing while its alert is open, so that the alert is not wrongly announced as resolved.
NOT EXISTS (SELECT FROM webhook_alerts a WHERE a.kind = %(kind)s AND a.closed_at IS NULL AND a.opened_at IS NOT NULL)

-- name: is_local_outage
-- Whether many subscriptions have local errors, and no attempt has had another outcome for a minute.
-- Such an outage also explains the retries from before it was detected, and the queue behind its hanging requests.
(SELECT count(*) FROM ({subscriptions_with_local_errors}) f) >= %(many)s
AND NOT EXISTS (SELECT FROM webhook_rollups r
                 WHERE r.subscription_id = {all_subscriptions_id} AND r.minutes = 1 AND r.ended > 0
                   AND r.starts_at > (SELECT fencepost_now() - interval '2 minutes'))

-- name: check_retries_high
-- DeliveryMetrics.retry_rate of the latest per-minute statistics (rollups).
SELECT NULL::uuid AS subscription_id, a.retries / a.ended::float8 AS value, NULL AS note
  FROM (SELECT greatest(sum(r.ended), sum(r.delivered + r.failed)) AS ended, sum(r.retries) AS retries
          FROM webhook_rollups r
         WHERE r.subscription_id = {all_subscriptions_id} AND r.minutes = 1
           AND r.starts_at >= (SELECT date_bin('1 minute', p.as_of - %(figures_window)s, 'epoch')
                                 FROM webhook_rollup_progress p)) a
 WHERE a.ended >= %(among)s AND a.retries >= %(least)s * a.ended AND NOT ({is_local_outage})

-- name: check_queue_old
-- The age of the oldest event that awaits fan-out, or of the oldest due delivery in a live lane.
-- Replays, pauses and customers' own limits make deliveries wait on purpose, so they do not count.
-- Nor do an ordered subscription's deliveries that wait behind an event on hold, or one that has an incident.
-- A skip scan finds the first delivery of each non-empty lane.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
first AS (
    (SELECT d.subscription_id, d.lane, d.next_attempt_at AS at, {is_own_type(d.event_type)} AS is_ours
       FROM webhook_deliveries d
      WHERE {is_waiting}
      ORDER BY d.subscription_id, d.lane, d.next_attempt_at
      LIMIT 1)
    UNION ALL
    SELECT following.*
      FROM first f
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.lane, d.next_attempt_at, {is_own_type(d.event_type)}
             FROM webhook_deliveries d
            WHERE {is_waiting}
              AND (d.subscription_id, d.lane) > (f.subscription_id, f.lane)
            ORDER BY d.subscription_id, d.lane, d.next_attempt_at
            LIMIT 1) following
),
oldest AS (
    SELECT least(
           (SELECT min(CASE WHEN NOT f.is_ours THEN f.at
                            ELSE (SELECT d.next_attempt_at
                                    FROM webhook_deliveries d
                                   WHERE {is_waiting}
                                     AND d.subscription_id = f.subscription_id AND d.lane = f.lane
                                     AND NOT {is_own_type(d.event_type)}
                                   ORDER BY d.next_attempt_at
                                   LIMIT 1) END)
              FROM first f
              JOIN webhook_subscriptions s ON s.id = f.subscription_id AND s.state = 'active'
             WHERE f.lane = 0 AND f.at < (SELECT now FROM t)
               AND NOT {has_paused_tenant} AND NOT ({is_paced_by_customer})
               AND (s.ordered AND ({is_head_on_hold(s.id)})) IS NOT TRUE
               AND NOT (s.ordered AND s.id IN (SELECT i.subscription_id FROM webhook_open_incidents i) AND {may_skip})
               AND s.id NOT IN ({subscriptions_with_local_errors}) AND NOT ({is_local_outage})),
           %(oldest_event_at)s::timestamptz) AS at
)
SELECT NULL::uuid AS subscription_id, extract(epoch FROM t.now - o.at)::float8 AS value, NULL AS note
  FROM oldest o CROSS JOIN t
 WHERE t.now - o.at >= %(least)s * interval '1 second'

-- name: failing_subscriptions_subquery
-- The subscriptions whose incident has lasted long enough to report.
-- There may be thousands, so this runs inside open_and_close_alerts and its rows never reach the worker.
-- Resuming a subscription neither opens nor closes an alert.
WITH failing AS MATERIALIZED (
    SELECT i.subscription_id, coalesce(i.failed::float8 / nullif(i.failed + i.delivered, 0), 1) AS share, i.began_at,
           coalesce(%(cause_details)s::jsonb ->> i.cause, i.cause) AS note, a.is_new
      FROM webhook_incidents i
      JOIN webhook_subscriptions s ON s.id = i.subscription_id
     CROSS JOIN LATERAL (
           SELECT s.id NOT IN (SELECT a.subscription_id FROM webhook_alerts a
                                WHERE a.closed_at IS NULL AND a.kind = 'subscription.failing') AS is_new) a
     WHERE {has_lasted_enough_to_report} AND i.recovered_at IS NULL AND (NOT a.is_new OR {is_still_failing})
)
SELECT 'subscription.failing', f.subscription_id, f.share, f.note, f.began_at
  FROM (SELECT * FROM failing WHERE NOT is_new
        UNION ALL
        (SELECT * FROM failing WHERE is_new ORDER BY began_at LIMIT %(max_new)s)) f

-- name: check_subscription_paused
-- Skip subscriptions that get only Fencepost's own events,
-- so that an endpoint that rejects alerts does not cause another alert.
SELECT s.id AS subscription_id, 0::float8 AS value, s.paused_reason AS note
  FROM webhook_subscriptions s
 WHERE s.state = 'paused' AND s.removed_at IS NULL AND s.stop_cause = ANY (%(told_pauses)s::text[])
   AND EXISTS (SELECT FROM unnest(s.event_type_patterns) AS p(pattern)
                WHERE NOT {is_own_type(p.pattern)})

-- name: check_tenant_paused
-- The paused tenant that has kept a delivery waiting the longest, and how many others there are.
SELECT NULL::uuid AS subscription_id, w.seconds AS value,
       CASE count(*) OVER () WHEN 1 THEN format('tenant %%s is paused', {tenant_label})
            ELSE format('tenant %%s and %%s more are paused', {tenant_label}, count(*) OVER () - 1) END AS note
  FROM webhook_tenants n
 CROSS JOIN LATERAL (
       SELECT extract(epoch FROM fencepost_now() - greatest(n.paused_at, d.created_at))::float8 AS seconds
         FROM webhook_deliveries d
        -- BETWEEN instead of =, because stale statistics may show no tenants.
        WHERE d.tenant BETWEEN n.id AND n.id AND {is_waiting_tenant_delivery}
          AND NOT fencepost_is_test(d.event_type)
        ORDER BY d.tenant, d.id
        LIMIT 1) w
 WHERE {is_tenant_paused} AND n.removed_at IS NULL AND w.seconds >= %(least)s
 ORDER BY w.seconds DESC
 LIMIT 1

-- name: find_period_without_workers
-- The longest period without a worker since the last evaluation.
SELECT lower(g.gap) AS since, upper(g.gap) AS until
  FROM webhook_alerts_evaluated e
 CROSS JOIN LATERAL unnest(
       tstzmultirange(tstzrange(e.at, greatest(e.at, fencepost_now())))
       - coalesce((SELECT range_agg(tstzrange(w.started_at, greatest(w.started_at, w.beat_at)))
                     FROM webhook_workers w WHERE w.beat_at > e.at), '{}')) AS g(gap)
 WHERE e.at IS NOT NULL AND upper(g.gap) - lower(g.gap) >= %(least)s * interval '1 second'
 ORDER BY upper(g.gap) - lower(g.gap) DESC
 LIMIT 1

-- name: open_and_close_alerts
-- Update the alerts from the problems that this evaluation found. A problem gets a row when it is first found.
-- Its alert opens once it has lasted for opens_after, and closes once it has been absent for closes_after.
-- A problem that clears before its alert opens is deleted.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
rule AS MATERIALIZED (
    SELECT * FROM unnest(%(kinds)s::text[], %(opens_after)s::interval[], %(closes_after)s::interval[])
                  AS r(kind, opens_after, closes_after)
),
wrong AS MATERIALIZED (
    SELECT * FROM unnest(%(wrong_kinds)s::text[], %(subscription_ids)s::uuid[], %(values)s::float8[], %(notes)s::text[],
                         %(beginnings)s::timestamptz[])
                  AS w(kind, subscription_id, value, note, since)
    UNION ALL
    ({failing_subscriptions_subquery})
),
-- An upsert, because a join would compare every pair of rows while the statistics say that there are no alerts.
seen AS (
    INSERT INTO webhook_alerts AS a (id, kind, subscription_id, value, note, since, seen_at, opened_at)
    SELECT fencepost_uuid7(t.now), w.kind, w.subscription_id, w.value, w.note, least(w.since, t.now), t.now,
           CASE WHEN t.now - least(w.since, t.now) >= r.opens_after THEN t.now END
      FROM wrong w
      JOIN rule r ON r.kind = w.kind
     CROSS JOIN t
    ON CONFLICT (kind, subscription_id) WHERE closed_at IS NULL DO UPDATE
       SET value = excluded.value, note = excluded.note, seen_at = excluded.seen_at,
           opened_at = coalesce(a.opened_at, excluded.opened_at,
                                (SELECT t.now FROM rule r CROSS JOIN t
                                  WHERE r.kind = a.kind AND t.now - a.since >= r.opens_after))
    RETURNING *
),
passed AS (
    DELETE FROM webhook_alerts a
     WHERE a.closed_at IS NULL AND a.opened_at IS NULL
       AND (a.kind, a.subscription_id) NOT IN (SELECT w.kind, w.subscription_id FROM wrong w)
),
over AS (
    UPDATE webhook_alerts a
       SET closed_at = t.now, closed_because = {why_unresolved}
      FROM rule r CROSS JOIN t
     WHERE a.closed_at IS NULL AND a.opened_at IS NOT NULL AND r.kind = a.kind AND t.now - a.seen_at >= r.closes_after
       AND (a.kind, a.subscription_id) NOT IN (SELECT w.kind, w.subscription_id FROM wrong w)
    RETURNING a.*
),
noted AS (UPDATE webhook_alerts_evaluated SET at = t.now FROM t)
SELECT {alert_columns}
  FROM (SELECT n.* FROM seen n WHERE n.opened_at = n.seen_at
        UNION ALL
        SELECT o.* FROM over o) a
  LEFT JOIN webhook_subscriptions s ON s.id = a.subscription_id
 ORDER BY a.id

-- name: why_unresolved
-- Why events still cannot leave as alert a closes, or NULL.
-- Short of a stop, the alert of an incident that has not recovered closes only if its failures were withdrawn.
CASE WHEN (SELECT s.removed_at IS NOT NULL OR {is_paused_or_off} FROM webhook_subscriptions s
            WHERE s.id = a.subscription_id) THEN 'stop'
     WHEN (SELECT {has_paused_tenant} FROM webhook_subscriptions s WHERE s.id = a.subscription_id) THEN 'blocked'
     WHEN a.kind = 'subscription.failing'
          AND (SELECT true FROM webhook_open_incidents i
                WHERE i.subscription_id = a.subscription_id AND i.began_at <= a.opened_at) THEN 'ours'
     WHEN '%%' = ANY (webhook_held_types())
          OR EXISTS (SELECT FROM webhook_routes o WHERE o.failing_since IS NOT NULL)
          OR EXISTS (SELECT FROM webhook_releases h WHERE h.reason = 'local_error' AND h.due_at > t.now)
          OR a.kind = 'sending.held' AND cardinality(webhook_held_types()) > 0
          OR a.kind = 'deliveries.blocked' AND ({is_block_hidden}) THEN 'blocked' END

-- name: is_block_hidden
-- A hold or a pause ends the attempts that would show whether the cause is still there.
SELECT cardinality(webhook_held_types()) > 0
       OR EXISTS (SELECT FROM webhook_releases h JOIN webhook_subscriptions s ON s.id = h.subscription_id
                   WHERE h.due_at >= a.since AND {is_sending_paused})

-- name: alert_columns
-- Older rows have no closed_because, so a stop is also read from the subscription.
a.id, a.kind, nullif(a.subscription_id, {all_subscriptions_id}) AS subscription_id,
s.name AS subscription, a.value, a.note, a.since,
a.opened_at, a.closed_at, s.tenant, (SELECT n.name FROM webhook_tenants n WHERE n.id = s.tenant) AS tenant_name,
a.closed_at IS NULL AND a.seen_at < fencepost_now() - interval '1 minute' AS is_quiet,
CASE WHEN coalesce(s.removed_at, CASE WHEN {is_paused_or_off} THEN s.paused_at END) <= a.closed_at THEN 'stop'
     ELSE a.closed_because END AS closed_because,
coalesce((SELECT {whose_outage} FROM webhook_incidents i
           WHERE a.kind = 'subscription.failing' AND a.closed_at IS NULL
             AND i.subscription_id = a.subscription_id AND i.closed_at IS NULL), 'theirs') AS whose,
(SELECT i.id FROM webhook_incidents i
  WHERE i.subscription_id = a.subscription_id AND i.opened_at IS NOT NULL
    AND i.began_at <= a.opened_at AND coalesce(i.closed_at, 'infinity') >= a.since
  ORDER BY i.id DESC LIMIT 1) AS incident_id

-- name: insert_closed_alert
-- Records a problem that ended before it could be detected, as an already closed alert.
WITH a AS (
    INSERT INTO webhook_alerts (id, kind, subscription_id, value, since, seen_at, opened_at, closed_at)
    SELECT fencepost_uuid7(t.now), %(kind)s, {all_subscriptions_id},
           extract(epoch FROM %(until)s - %(since)s), %(since)s, %(until)s, t.now, t.now
      FROM {now_subquery} t
    RETURNING *
)
SELECT {alert_columns} FROM a LEFT JOIN webhook_subscriptions s ON s.id = a.subscription_id

-- name: insert_turned_off_alerts
-- Record each subscription that a worker has just turned off, once.
-- The alert is inserted closed, because the subscription may stay off forever.
-- Looking back an hour is safe: evaluations are far more frequent, and alerts are kept far longer.
WITH a AS (
    INSERT INTO webhook_alerts (id, kind, subscription_id, value, note, since, seen_at, opened_at, closed_at)
    SELECT fencepost_uuid7(t.now), 'subscription.off', s.id, 0, s.paused_reason, s.off_at, t.now, t.now, t.now
      FROM webhook_subscriptions s
     CROSS JOIN {now_subquery} t
     WHERE s.state = 'off' AND s.removed_at IS NULL AND s.stop_cause = ANY (%(told_offs)s::text[])
       AND s.off_at > (SELECT coalesce(e.at, t.now) - interval '1 hour' FROM webhook_alerts_evaluated e)
       AND (s.id, s.off_at) NOT IN (SELECT o.subscription_id, o.since FROM webhook_alerts o
                                     WHERE o.kind = 'subscription.off')
    RETURNING *
)
SELECT {alert_columns} FROM a JOIN webhook_subscriptions s ON s.id = a.subscription_id

-- name: read_open_alerts
SELECT {alert_columns}
  FROM webhook_alerts a
  LEFT JOIN webhook_subscriptions s ON s.id = a.subscription_id
 WHERE a.closed_at IS NULL AND a.opened_at IS NOT NULL AND a.kind = ANY (%(kinds)s)
 ORDER BY a.opened_at, a.id

-- name: list_alerts
SELECT {alert_columns}
  FROM webhook_alerts a
  LEFT JOIN webhook_subscriptions s ON s.id = a.subscription_id
 WHERE a.opened_at IS NOT NULL AND a.kind = ANY (%(kinds)s)
 ORDER BY a.closed_at DESC NULLS FIRST, a.opened_at DESC, a.id
 LIMIT %(limit)s

-- name: delete_old_alerts
DELETE FROM webhook_alerts
 WHERE id = ANY (ARRAY(SELECT a.id FROM webhook_alerts a WHERE a.closed_at < fencepost_now() - %(keep)s
                        LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
