-- Finds the notices (messages to customers about their endpoints) that are due.
-- Each claim_ statement marks its notices as sent, returns the columns of an EndpointNotice,
-- and runs under the lock of try_lock_incidents in tracking.sql.
-- Notices about incidents are marked on the incident.
-- Those about pauses and certificates are marked in webhook_notices,
-- and those about dead letters in webhook_dead_letter_mail.

-- name: endpoint_columns
fencepost_uuid7(fencepost_now()) AS id, nullif(s.tenant, '*') AS tenant,
s.id AS subscription_id, s.name, s.endpoint_masked AS url,
s.endpoint_origin AS origin, s.managed AS is_managed

-- name: recipients_column
-- The tenant's other subscriptions that name the notice about subscription s, by its stored type or as it is sent.
ARRAY(SELECT o.id FROM webhook_subscriptions o
       WHERE o.tenant = nullif(s.tenant, '*') AND o.id <> s.id AND o.state = 'active' AND o.removed_at IS NULL
         AND (fencepost_takes_type(o.event_type_patterns, 'fencepost.endpoint.' || n.kind)
              OR EXISTS (SELECT FROM unnest(o.event_type_patterns) AS p(pattern)
                          WHERE starts_with(p.pattern, %(sent_prefix)s) AND %(sent_prefix)s || n.kind LIKE p.pattern))
       ORDER BY (SELECT true FROM webhook_open_incidents f WHERE f.subscription_id = o.id) NULLS FIRST, o.id
       LIMIT %(max_told)s) AS recipients

-- name: claim_failure_notices
-- Notify once per incident, and again if the failures continue after an announced pause has ended.
-- Otherwise the customer would believe that their events are still waiting.
-- Also notify of new trouble in an incident that stayed open only because no request was sent.
WITH
due AS MATERIALIZED (
    SELECT i.id
      FROM webhook_incidents i
      JOIN webhook_subscriptions s ON s.id = i.subscription_id
     WHERE {has_lasted_enough_to_report} AND {is_still_failing}
       AND (i.told_at IS NULL
            OR i.tenant IS NOT NULL AND {restarted_at} <= (SELECT fencepost_now() - %(tell_after)s)
               AND {last_told_at} <= {restarted_at})
     ORDER BY i.began_at
     LIMIT %(limit)s
),
told AS (
    UPDATE webhook_incidents i SET told_at = coalesce(i.told_at, fencepost_now()) FROM due WHERE i.id = due.id
    RETURNING i.*, 'failing' AS kind
)
SELECT {endpoint_columns}, n.kind, 'failing' AS reason, n.id AS incident_id, {recipients_column},
       coalesce({new_trouble_since(n)}, n.began_at) AS since
  FROM told n
  JOIN webhook_subscriptions s ON s.id = n.subscription_id

-- name: new_trouble_since(i)
CASE WHEN {i}.failing_since > {i}.told_at AND ({i}.last_success_at >= {i}.told_at) IS NOT TRUE
     THEN {i}.failing_since END

-- name: restarted_at
greatest({new_trouble_since(i)}, CASE WHEN s.stop_cause = ANY (%(told_pauses)s::text[]) THEN s.resumed_at END)

-- name: last_told_at
(SELECT max(t.at) FROM webhook_incident_steps t WHERE t.incident_id = i.id AND t.kind = 'told')

-- name: claim_auto_pause_reminders
-- Return the due reminders that a subscription will soon be paused automatically, and mark them as sent.
-- Each scheduled pause time gets one reminder.
WITH
due AS MATERIALIZED (
    SELECT i.id
      FROM webhook_incidents i
      JOIN webhook_subscriptions s ON s.id = i.subscription_id
     WHERE i.pauses_at - %(remind_before)s <= i.last_failure_at
       AND coalesce(i.reminded_at, '-infinity') < i.pauses_at - %(remind_before)s AND i.last_failure_at < i.pauses_at
       AND i.told_at IS NOT NULL AND {has_lasted_enough_to_report} AND {is_still_failing}
     LIMIT %(limit)s
),
told AS (UPDATE webhook_incidents i SET reminded_at = fencepost_now() FROM due WHERE i.id = due.id RETURNING i.*)
SELECT {endpoint_columns}, 'reminder' AS kind, 'failing' AS reason,
       n.failing_since AS since, n.id AS incident_id, n.pauses_at AS due_at
  FROM told n
  JOIN webhook_subscriptions s ON s.id = n.subscription_id

-- name: claim_recovery_notices
-- Announce a recovery only once the incident is closed, because until then the failures can resume.
-- The caller adds the account.
WITH
told AS (
    UPDATE webhook_incidents i SET is_end_told = true
     WHERE i.id IN (SELECT i.id FROM webhook_incidents i
                      JOIN webhook_subscriptions s ON s.id = i.subscription_id
                     WHERE i.closed_at IS NOT NULL AND NOT i.is_end_told
                     ORDER BY i.closed_at LIMIT %(limit)s)
    RETURNING i.*
)
SELECT {endpoint_columns}, 'recovered' AS kind, 'complete' AS reason,
       i.began_at AS since, i.id AS incident_id, s.filter IS NOT NULL AS has_filter,
       CASE WHEN s.state = 'off' THEN 'off'
            WHEN s.state = 'paused' OR {is_tenant_paused} THEN 'paused' END AS stopped_as
  FROM told i
  JOIN webhook_subscriptions s ON s.id = i.subscription_id AND s.tenant = i.tenant AND s.removed_at IS NULL
  LEFT JOIN webhook_tenants n ON n.id = s.tenant
 WHERE i.told_at IS NOT NULL AND i.recovered_at IS NOT NULL AND NOT i.is_of_own_events

-- name: claim_dead_letter_notices
-- A tenant is due once its oldest unchecked dead letter has waited. The newest are left for their incident to tell.
-- Tenants without contacts are checked too, so that a new contact gets no old news.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
due AS MATERIALIZED (
    SELECT s.tenant, s.has_contacts, tstzrange(oldest.dead_at, (SELECT now FROM t) - %(tell_after)s) AS period
      FROM (SELECT id AS tenant, created_at, cardinality({mail_recipients}) > 0 AS has_contacts
              FROM webhook_tenants n) s
      LEFT JOIN webhook_dead_letter_mail m USING (tenant)
     CROSS JOIN LATERAL (
           SELECT d.dead_at FROM webhook_deliveries d
            WHERE d.tenant = s.tenant AND d.dead_at >= coalesce(m.checked_until, s.created_at)
            ORDER BY d.tenant, d.dead_at LIMIT 1) oldest
     WHERE (m.mailed_at > (SELECT now FROM t) - %(mail_every)s) IS NOT TRUE
       AND CASE WHEN oldest.dead_at <= (SELECT now FROM t) - %(mail_after)s
                THEN NOT {has_dead_letter_on_hold} END
     ORDER BY oldest.dead_at
     LIMIT %(limit)s
),
untold AS MATERIALIZED (
    SELECT {endpoint_columns}, 'dead_letters' AS kind, 'failing' AS reason, dead.*,
           coalesce((SELECT i.whose FROM webhook_incidents i
                      WHERE i.subscription_id = s.id AND i.closed_at IS NULL), 'theirs') AS whose
      FROM due
      JOIN webhook_subscriptions s ON s.tenant = due.tenant AND s.removed_at IS NULL
     CROSS JOIN LATERAL (
           SELECT min(d.dead_at) OVER () AS since, count(*) OVER () AS dead_letters, d.status, d.error
             FROM ({untold_dead_letters_subquery}) d
            ORDER BY d.dead_at DESC LIMIT 1) dead
     WHERE due.has_contacts
),
checked AS (
    INSERT INTO webhook_dead_letter_mail (tenant, checked_until, mailed_at)
    SELECT due.tenant, upper(due.period), CASE WHEN due.tenant IN (SELECT tenant FROM untold) THEN t.now END FROM due, t
        ON CONFLICT (tenant) DO UPDATE SET checked_until = excluded.checked_until, mailed_at = excluded.mailed_at
)
SELECT * FROM untold

-- name: has_dead_letter_on_hold
-- Only the end of the hold shows whether it was a wrong event, so the tenant's message waits.
((SELECT true FROM webhook_deliveries d
   WHERE (SELECT webhook_held_types() <> '{}') AND d.tenant = s.tenant AND d.dead_at >= oldest.dead_at
     AND (d.discarded_at IS NULL AND {is_type_on_hold(d.event_type)}) IS TRUE
   ORDER BY d.tenant, d.dead_at LIMIT 1) IS TRUE)

-- name: untold_dead_letters_subquery
-- Those that subscription s caused in due.period.
-- The times of told incidents are cut out first, so that their dead letters are never read.
SELECT d.*
  FROM (SELECT range_agg(tstzrange(i.began_at, greatest(i.began_at, {told_until}), '[]'))
               FILTER (WHERE i.told_at IS NOT NULL) AS told,
               range_agg(tstzrange(i.began_at, i.excused_at, '[]'))
               FILTER (WHERE i.excused_at >= i.began_at) AS excused
          FROM webhook_incidents i WHERE i.subscription_id = s.id) times
 CROSS JOIN unnest(multirange(due.period) - coalesce(times.told, tstzmultirange())) AS gap
 CROSS JOIN LATERAL (
       SELECT d.dead_at, d.last_status AS status, d.last_error AS error
         FROM webhook_deliveries d
        WHERE d.subscription_id = s.id AND d.dead_at BETWEEN lower(gap) AND upper(gap)
          -- IS TRUE keeps these from the planner, which could otherwise choose an index that lacks the order.
          AND (d.dead_at <@ gap AND d.tenant = s.tenant AND d.discarded_at IS NULL
               AND d.last_error = ANY (%(causes)s::text[])
               AND NOT {is_own_type(d.event_type)}
               AND (d.last_status IS NULL AND d.dead_at <@ times.excused) IS NOT TRUE) IS TRUE
        ORDER BY d.dead_at LIMIT %(max_counted)s) d

-- name: told_until
-- An incident's message stands for a day if it named a loss. The one about its recovery stands for all of its time.
least(greatest(i.last_failure_at, coalesce(i.closed_at, 'infinity')),
      (SELECT CASE WHEN {has_dead_letters(told.at)} THEN told.at + %(mail_every)s ELSE told.at END
         FROM greatest(i.told_at, {last_told_at}) AS told(at) WHERE i.recovered_at IS NULL))

-- name: claim_pause_notices
-- Return the notices of subscriptions that were paused or turned off, and mark them as sent.
WITH
told AS (
    INSERT INTO webhook_notices (subscription_id, kind, since)
    SELECT s.id, 'paused', s.paused_at
      FROM webhook_subscriptions s
     WHERE {is_paused_or_off} AND s.removed_at IS NULL AND s.tenant <> '*'
       -- A scalar subquery forces one index lookup per row.
       -- With stale statistics, NOT EXISTS could compare every pair of rows.
       AND (SELECT true FROM webhook_notices n WHERE n.subscription_id = s.id AND n.kind = 'paused') IS NULL
     ORDER BY s.paused_at
     LIMIT %(limit)s
    RETURNING *
)
SELECT {endpoint_columns}, n.kind, CASE s.state WHEN 'off' THEN 'off' ELSE s.stop_cause END AS reason,
       greatest(n.since, s.tenant_since) AS since,
       (SELECT i.id FROM webhook_incidents i
         WHERE i.subscription_id = s.id AND i.opened_at IS NOT NULL AND i.recovered_at IS NULL AND i.settled_at IS NULL
         ORDER BY i.id DESC LIMIT 1) AS incident_id, {recipients_column}
  FROM told n
  JOIN webhook_subscriptions s ON s.id = n.subscription_id
 WHERE s.stop_cause = ANY (CASE s.state WHEN 'off' THEN %(told_offs)s::text[] ELSE %(told_pauses)s::text[] END)

-- name: claim_notices_of_ended_problems
-- Delete the webhook_notices rows of pauses that have ended and of certificates that were replaced,
-- and return a notice for each.
-- If the customer was notified of an incident that is still open, a resume gets the reason 'withdrawn' and is not sent.
-- They are notified later, either of the recovery or of further failures.
WITH
over AS (
    DELETE FROM webhook_notices n
     WHERE (SELECT CASE split_part(n.kind, ' ', 1)
                   WHEN 'paused' THEN {is_paused_or_off} AND s.paused_at = n.since
                   WHEN 'certificate' THEN s.certificate_expires_at = n.since END
              FROM webhook_subscriptions s WHERE s.id = n.subscription_id AND s.removed_at IS NULL) IS NOT TRUE
    RETURNING *
)
SELECT {endpoint_columns}, CASE n.kind WHEN 'paused' THEN 'resumed' ELSE 'certificate_expiring' END AS kind, n.since,
       CASE WHEN n.kind = 'paused' AND {is_active}
                 AND s.stop_cause = ANY (%(told_pauses)s::text[])
                 AND (SELECT true FROM webhook_incidents i
                       WHERE i.subscription_id = s.id AND i.closed_at IS NULL AND i.told_at IS NOT NULL) IS NULL
            THEN 'manual' ELSE 'withdrawn' END AS reason
  FROM over n
  JOIN webhook_subscriptions s ON s.id = n.subscription_id AND s.tenant <> '*'

-- name: claim_certificate_notices
-- Notify once per certificate for each number of days before its expiry in "stages".
-- The row in webhook_notices that records this has the kind 'certificate DAYS',
-- and holds the expiry time in its column since.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
told AS (
    INSERT INTO webhook_notices (subscription_id, kind, since)
    SELECT s.id, stage.kind, s.certificate_expires_at
      FROM webhook_subscriptions s
     CROSS JOIN LATERAL (
           SELECT 'certificate ' || min(days) AS kind FROM unnest(%(stages)s::integer[]) AS days
            WHERE s.certificate_expires_at <= (SELECT now FROM t) + days * interval '24 hours') stage
     WHERE s.certificate_expires_at <= (SELECT now FROM t) + %(warning)s
       AND s.removed_at IS NULL
       AND (SELECT true FROM webhook_notices n WHERE n.subscription_id = s.id AND n.kind = stage.kind) IS NULL
     ORDER BY s.certificate_expires_at
     LIMIT %(limit)s
    RETURNING subscription_id, since, 'certificate_expiring' AS kind
)
SELECT {endpoint_columns}, n.kind, CASE WHEN n.since > t.now THEN 'expiring' ELSE 'expired' END AS reason,
       t.now AS since,
       s.certificate_subject AS subject, n.since AS due_at, {recipients_column}
  FROM told n
  JOIN webhook_subscriptions s ON s.id = n.subscription_id
 CROSS JOIN t

-- name: mark_incidents_notified
UPDATE webhook_incidents SET told_at = fencepost_now() WHERE id = ANY (%(ids)s::uuid[]) AND told_at IS NULL

-- name: read_last_failures
SELECT i.id, i.status, i.cause, i.whose,
       (SELECT true FROM webhook_down_endpoints e WHERE e.incident_id = i.id)
       AND i.down_since IS DISTINCT FROM i.rests_since AS is_down,
       {has_dead_letters('infinity')},
       (SELECT a.error_message FROM webhook_delivery_attempts a
         WHERE a.delivery_id = i.last_failure_id AND a.seq = i.last_failure_seq)
  FROM webhook_incidents i WHERE i.id = ANY (%(ids)s::uuid[])

-- name: count_expiring_certs
SELECT days, (SELECT count(*) FROM webhook_subscriptions s
               WHERE s.certificate_expires_at <= (SELECT fencepost_now()) + days * interval '24 hours'
                 AND s.removed_at IS NULL)
  FROM unnest(%(stages)s::integer[]) AS days
