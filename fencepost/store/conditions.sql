-- The rules that statements of several files share. The loader (queries.py) fills them in by name.
-- Unless a rule takes the row as an argument, d is a delivery, s a subscription, i an incident and w a worker.
-- The loader adds no parentheses, so write NOT ({…}) around a rule that has several parts.
-- Rules that an index or the schema's own functions need are functions, such as fencepost_is_test.

-- name: no_condition
true

-- name: now_subquery
-- Without OFFSET 0, each use of the column would read the clock again.
(SELECT fencepost_now() AS now OFFSET 0)

-- name: is_reserved_type(type)
-- Whether only Fencepost publishes an event type.
{type} LIKE 'fencepost.%%'

-- name: is_own_type(type)
-- Whether an event type, or a pattern, is one of Fencepost's own: an alert, a notice or a test.
-- Events for the application are not, so health treats them as any other.
({type} LIKE 'fencepost.%%' AND {type} NOT LIKE 'fencepost.app.%%')

-- name: is_outside_statistics(type)
-- Our own events, and those that tell of a dead letter, with which each failure would add a success.
({type} LIKE 'fencepost.%%' AND {type} NOT LIKE 'fencepost.app.endpoint.%%')

-- name: is_type_on_hold(type)
fencepost_is_held({type}, (SELECT webhook_held_types()))

-- name: is_undiscarded_dead_letter
d.dead_at IS NOT NULL AND d.discarded_at IS NULL

-- name: is_waiting
-- Neither leased nor finished. This is the predicate of the queue's index.
d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL

-- name: is_waiting_tenant_delivery
-- Matches tenants' waiting deliveries, and implies the predicate of their partial indexes.
-- It uses expressions that have no statistics:
-- the plain columns' statistics usually say that nothing waits, and the planner would then sort all waiting deliveries.
d.worker_id IS NULL AND isfinite(d.next_attempt_at)::int <> 0 AND length(d.tenant) <> 0

-- name: is_deferred
-- The predicate of the index webhook_deliveries_deferred.
d.deferred_from IS NOT NULL AND d.next_attempt_at = d.deferred_until AND d.worker_id IS NULL

-- name: is_still_deferred
-- A delivery whose last request is due no longer waits for its endpoint.
{is_deferred} AND d.next_attempt_at > fencepost_now()

-- name: is_on_hold
-- Also true before a worker has deferred the delivery, such as a retry that is not due yet.
d.worker_id IS NULL AND {is_type_on_hold(d.event_type)}

-- name: is_head_on_hold(sub)
-- Whether the first delivery of an ordered subscription is on hold, so that the others wait behind it.
SELECT {is_on_hold} FROM webhook_deliveries d
 WHERE d.subscription_id = {sub} AND d.is_ordered AND d.next_attempt_at IS NOT NULL
 ORDER BY d.position, d.id LIMIT 1

-- name: awaited_replay(row)
-- A replay that has yet to hand over a delivery which precedes this one in an ordered subscription, or NULL.
-- A replay that is paused keeps nothing back, or else a forgotten one would stop the subscription for ever.
(SELECT r.id FROM webhook_replays r
  CROSS JOIN LATERAL (SELECT * FROM webhook_replay_parts p
                       WHERE p.replay_id = r.id AND p.subscription_id = {row}.subscription_id OFFSET 0) p
  WHERE r.state = 'RUNNING' AND p.paused_reason IS NULL
    AND (p.front_position, p.front_id) < (coalesce({row}.position, 9223372036854775807), {row}.id)
  LIMIT 1)

-- name: non_empty_lanes_subquery(scope)
-- A skip scan over the non-empty lanes, for a CTE named lane.
-- The column head is the due time of a lane's first delivery.
(SELECT d.subscription_id, d.lane, d.next_attempt_at AS head
   FROM webhook_deliveries d
  WHERE {is_waiting} AND {scope}
  ORDER BY d.subscription_id, d.lane, d.next_attempt_at
  LIMIT 1)
UNION ALL
SELECT following.*
  FROM lane l
 CROSS JOIN LATERAL (
       SELECT d.subscription_id, d.lane, d.next_attempt_at
         FROM webhook_deliveries d
        WHERE {is_waiting} AND {scope}
          AND (d.subscription_id, d.lane) > (l.subscription_id, l.lane)
        ORDER BY d.subscription_id, d.lane, d.next_attempt_at
        LIMIT 1) following

-- name: tenant_lanes_subquery
-- The per-tenant counterpart of non_empty_lanes_subquery.
-- The per-tenant index has the tenant in place of the lane,
-- so this returns one row for each subscription, with the tenant in the column lane.
SELECT s.id AS subscription_id, %(tenant)s::text AS lane, d.next_attempt_at AS head
  FROM unnest(%(subs)s::uuid[]) AS s(id)
 CROSS JOIN LATERAL (
       SELECT d.next_attempt_at FROM webhook_deliveries d
        WHERE {is_waiting}
          AND d.subscription_id = s.id AND d.tenant = %(tenant)s
        ORDER BY d.next_attempt_at
        LIMIT 1) d

-- name: is_brought_forward(row)
-- TrailRow.is_brought_forward, in SQL. Tenants' views call the worker "an operator".
{row}.state = 'REPLAYED' AND {row}.detail ->> 'reason' = 'the endpoint is back'
AND {row}.detail ->> 'operator' IN ('a worker', 'an operator')

-- name: is_local_error(row)
{row}.state = 'FAILED' AND {row}.detail ->> 'class' = 'local_error'

-- name: is_restored(row)
-- Whether this trail row only repeats the state from before a replay that was stopped. It is no new success or death.
({row}.detail ? 'restored') IS TRUE

-- name: ends_no_replay(row)
-- Whether the attempt that this trail row ends is not one that a replay asked for.
(SELECT e.state FROM webhook_delivery_attempts e
  WHERE e.delivery_id = {row}.delivery_id AND e.seq < {row}.seq - 1
    AND e.state IN ('ATTEMPTED', 'REPLAYED', 'WITHDRAWN') AND ({is_brought_forward(e)}) IS NOT TRUE
  ORDER BY e.seq DESC LIMIT 1) IS DISTINCT FROM 'REPLAYED'

-- name: earlier_outcome(row)
-- The outcome e before the attempt that this trail row ends. If that attempt is a retry, this is its cause.
(SELECT * FROM webhook_delivery_attempts e
  WHERE e.delivery_id = {row}.delivery_id AND e.seq < {row}.seq - 1
    AND e.state IN ('FAILED', 'LEASE_EXPIRED', 'DELIVERED') AND ({is_local_error(e)}) IS NOT TRUE
  ORDER BY e.seq DESC LIMIT 1) e

-- name: error_of_outcome
-- The error class of trail row e, or NULL unless it is a failure.
CASE e.state WHEN 'LEASE_EXPIRED' THEN 'lease_expired' WHEN 'FAILED' THEN e.detail ->> 'class' END

-- name: trail_rows
-- Each trail row a of delivery d. OFFSET 0 keeps conditions on their time from the BRIN index,
-- which would be scanned again for every delivery.
(SELECT * FROM webhook_delivery_attempts a WHERE a.delivery_id = d.id OFFSET 0) a

-- name: trail_row_pairs
-- The same, each with the row b before it.
{trail_rows}
 CROSS JOIN LATERAL (SELECT * FROM webhook_delivery_attempts b
                      WHERE b.delivery_id = a.delivery_id AND b.seq = a.seq - 1 OFFSET 0) b

-- name: is_not_first_attempt_success
-- Excludes deliveries that succeeded at the first attempt (five trail rows), which saves looking up their trails.
(d.seq > 5 OR d.current_state <> 'DELIVERED')

-- name: subscription_state
-- The SubscriptionState of subscription s.
CASE WHEN s.removed_at IS NOT NULL THEN 'removed' ELSE s.state END

-- name: is_active
s.state = 'active' AND s.removed_at IS NULL

-- name: is_paused_or_off
-- Either holds the deliveries of subscription s.
s.state IN ('paused', 'off')

-- name: patterns_in_force
-- The patterns that subscription s matches new events with.
CASE s.state WHEN 'off' THEN ARRAY[]::text[] ELSE s.event_type_patterns END

-- name: follows_endpoint_health
-- Whether its retries wait while the endpoint is down or rests, and come early once it is back.
-- The view webhook_down_endpoints has the same rule.
s.retry_preset = 'three-days'

-- name: is_tenant_paused
-- Of tenant n. Removing a tenant ends its pause.
n.paused_reason IS NOT NULL

-- name: endpoint_version(now)
-- Of subscription s, as in webhook_fan_out. It changes with every write to s or its secrets, and when a secret expires.
concat(s.xmin, ARRAY(SELECT k.xmin FROM webhook_signing_secrets k
                      WHERE k.subscription_id = s.id AND (k.expires_at IS NULL OR k.expires_at > {now})))

-- name: has_paused_tenant
(SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant) IS NOT NULL

-- name: is_sending_paused
({is_paused_or_off} OR {has_paused_tenant})

-- name: is_subscription_paused(sub)
-- Also false for a removed subscription, whose deliveries are about to end.
(SELECT {is_sending_paused} FROM webhook_subscriptions s WHERE s.id = {sub} AND s.removed_at IS NULL) IS TRUE

-- name: max_in_flight_in_force
-- Of the operator's limit and the customer's, the lower applies. deliveries/limits.py says the same for pages.
least(s.max_in_flight, s.customer_max_in_flight)

-- name: rate_in_force
least(s.rate_limit_per_second, s.customer_rate_limit_per_second)

-- name: is_paced_by_customer
-- Its deliveries wait because the customer wants that, which must not wake an operator.
(s.customer_max_in_flight = {max_in_flight_in_force} OR s.customer_rate_limit_per_second = {rate_in_force}) IS TRUE

-- name: has_unfinished_test
(SELECT true FROM webhook_deliveries d
  WHERE d.next_attempt_at IS NOT NULL AND fencepost_is_test(d.event_type) AND d.subscription_id = s.id
  ORDER BY d.next_attempt_at LIMIT 1) IS TRUE

-- name: has_dead_letters(until)
-- Whether an event has died since incident i began, and is still a dead letter.
((SELECT true FROM webhook_deliveries d
   WHERE d.subscription_id = i.subscription_id AND d.dead_at BETWEEN i.began_at AND {until}
     AND (d.discarded_at IS NULL AND NOT {is_own_type(d.event_type)}) IS TRUE
   ORDER BY d.dead_at LIMIT 1) IS TRUE)

-- name: is_excused
-- Incident.is_excused, in SQL.
((i.excused_at >= i.last_failure_at) IS TRUE)

-- name: whose_outage
-- Incident.whose, also for the failures that were taken off its record.
CASE WHEN {is_excused} THEN 'ours' ELSE i.whose END

-- name: has_lasted_enough_to_report
-- Whether incident i of subscription s has lasted long enough to report. Withdrawn failures do not count.
-- Paused subscriptions and tenants are excluded, because the pause is reported instead.
i.closed_at IS NULL AND i.opened_at IS NOT NULL AND NOT i.is_of_own_events
AND coalesce(i.recovered_at, (SELECT fencepost_now()))
    >= CASE WHEN i.excused_at >= coalesce(i.last_success_at, '-infinity') THEN i.failing_since
            ELSE i.began_at END + %(tell_after)s
AND {is_active} AND NOT {has_paused_tenant}

-- name: is_still_failing
-- After a resume, or the removal of its failing expression, a subscription counts as failing only once it fails again.
-- The same applies if a hold or a local error has prevented attempts since its last failure.
i.recovered_at IS NULL AND i.last_failure_at >= coalesce(i.resumed_at, '-infinity') AND NOT {is_excused}
AND CASE i.cause WHEN 'filter_failed' THEN s.filter IS NOT NULL
         WHEN 'transform_failed' THEN s.transform IS NOT NULL ELSE true END
AND (SELECT true FROM webhook_releases r
      WHERE r.subscription_id = s.id AND r.reason = 'local_error' AND r.noted_at > i.last_failure_at) IS NULL
-- A relapse is reported at once, unless the next minutes may show that the outage is ours.
AND (i.relapses > 0 AND i.whose <> 'theirs' AND i.failing_since > (SELECT fencepost_now() - interval '6 minutes')) IS NOT TRUE
AND (SELECT {is_type_on_hold(d.event_type)}
            OR (d.deferred_for = 'hold' AND d.next_attempt_at = d.deferred_until)
       FROM webhook_deliveries d
      WHERE d.id = i.last_failure_id AND d.current_state NOT IN ('DLQ', 'DELIVERED')) IS NOT TRUE

-- name: refuses_mismatches(event_type)
{event_type} IN (SELECT t.name FROM webhook_event_types t WHERE t.validation = 'refuse')

-- name: has_recent_heartbeat
-- The limit is WORKER_HEARTBEAT_TIMEOUT, in which a worker sends at least three heartbeats.
w.beat_at > fencepost_now() - interval '30 seconds'

-- name: is_worker_alive
w.state <> 'stopped' AND {has_recent_heartbeat}

-- name: may_worker_be_alive
-- For a step that must not run beside a worker, so it also waits for one that is merely late.
w.state <> 'stopped' AND w.beat_at > fencepost_now() - interval '1 minute'

-- name: is_worker_renewing_leases
-- For the reaper, whose limit follows the length of a lease.
w.state <> 'stopped' AND w.beat_at > (SELECT now FROM t) - %(silence)s

-- name: is_environment_accepted
-- Whether the database accepts the worker's environment, and is no unconfirmed copy.
-- Every statement that claims work checks this, because a restore can replace the database under a running worker.
(%(environment)s::text IS NULL
 OR EXISTS (SELECT FROM webhook_environment e
             WHERE e.is_only_row AND %(environment)s = ANY (e.names) AND NOT webhook_is_restored()))

-- name: is_from_another_cluster
-- Whether p, the row of webhook_rollup_progress, was restored from a cluster with higher transaction ids: the next id
-- that it would count (upto), or the id of an uncounted trail row, is ahead of this cluster's current transaction id.
(p.upto > pg_snapshot_xmax(pg_current_snapshot())::text::bigint
 OR (SELECT a.created_at >= coalesce(p.begun_at, '-infinity') FROM webhook_delivery_attempts a
      WHERE a.written_in >= pg_snapshot_xmax(pg_current_snapshot())::text::bigint
        AND a.written_in IS DISTINCT FROM pg_current_xact_id_if_assigned()::text::bigint
      ORDER BY a.written_in DESC LIMIT 1) IS TRUE)

-- name: batch_end_xid
-- The transaction id just after the one that wrote the last row of a batch of the trail, which begins at p.upto.
-- It is NULL if all remaining rows fit in the batch.
(SELECT a.written_in + 1 FROM webhook_delivery_attempts a
  WHERE a.written_in >= p.upto AND a.written_in < pg_snapshot_xmax(pg_current_snapshot())::text::bigint
  ORDER BY a.written_in OFFSET %(rows)s LIMIT 1)

-- name: last_batch_end_xid
-- The last batch ends a little beyond the current transaction id.
-- Rows that were restored from another cluster may have higher ids.
pg_snapshot_xmax(pg_current_snapshot())::text::bigint + 10000

-- name: period_ranges_join
unnest(%(subs)s::uuid[], %(counted_from)s::timestamptz[]) AS o(id, counted_from)
 CROSS JOIN unnest(%(minutes)s::integer[], %(since)s::timestamptz[], %(until)s::timestamptz[])
       AS n(minutes, since, until)
 CROSS JOIN LATERAL (SELECT n.minutes, greatest(n.since, o.counted_from) AS since, n.until) s

-- name: rollups_in_range_subquery
-- One subscription's rollups of one period length that start in a time range.
-- Minutes and hours are in webhook_rollups, and all other lengths in webhook_rollup_sums.
SELECT {columns} FROM webhook_rollups r
 WHERE s.minutes IN (1, 60) AND r.subscription_id = o.id AND r.minutes = s.minutes
   AND r.starts_at >= s.since AND r.starts_at < s.until
UNION ALL
SELECT {columns} FROM webhook_rollup_sums r
 WHERE s.minutes NOT IN (1, 60) AND r.subscription_id = o.id AND r.minutes = s.minutes
   AND r.starts_at >= s.since AND r.starts_at < s.until
OFFSET 0

-- name: is_unrelayed
-- Whether a row of a source's table still waits.
-- Some models write a zero time instead of NULL, such as Go's year 1.
(relayed_at IS NULL OR relayed_at < '2000-01-01')

-- name: default_schema
-- The schema of a program that has no FENCEPOST_SCHEMA, or NULL if several installations are equally likely.
-- The schema that an application's tests have made beside a real one is never taken.
(SELECT CASE count(*) WHEN 0 THEN 'webhooks' WHEN 1 THEN min(best.name) END
   FROM (SELECT found.name
           FROM (SELECT home.nspname::text AS name, home.nspname IN ('webhooks', 'public') AS has_usual_name,
                        obj_description(v.oid, 'pg_class') IS NOT DISTINCT FROM 'fencepost.testing' AS is_for_tests
                   FROM pg_class v JOIN pg_namespace home ON home.oid = v.relnamespace
                  WHERE v.relname = 'fencepost_schema_version' AND v.relkind = 'r' AND v.relpersistence <> 't') found
          WHERE found.has_usual_name OR NOT found.is_for_tests
          ORDER BY found.is_for_tests, found.has_usual_name DESC
          FETCH FIRST ROW WITH TIES) best)

-- name: role_prefixes(schema)
-- The prefix of each set of our roles whose owner role owns the installation (place 1), or has a right on its schema (2).
-- The right is there before the first table, and after a restore without owners.
(SELECT holder.place, left(holder.name, -length('_owner')) AS prefix
   FROM pg_namespace home
  CROSS JOIN LATERAL (SELECT 1 AS place, pg_get_userbyid(v.relowner)::text AS name
                        FROM pg_class v WHERE v.relnamespace = home.oid AND v.relname = 'fencepost_schema_version'
                      UNION
                      SELECT 2, pg_get_userbyid(a.grantee)::text FROM aclexplode(home.nspacl) a) holder
  WHERE home.nspname = {schema} AND holder.name ~ '^fencepost[a-z0-9_]*_owner$'
    AND EXISTS (SELECT FROM pg_roles r   -- a login may have such a name too
                 WHERE r.rolname = left(holder.name, -length('owner')) || 'worker'
                   AND (NOT r.rolcanlogin OR holder.name = 'fencepost_owner')))

-- name: role_prefix(schema)
-- What the names of an installation's roles begin with, or NULL if it has none yet.
(SELECT held.prefix FROM {role_prefixes({schema})} held ORDER BY held.place, held.prefix LIMIT 1)

-- name: single_login(views)
-- The login that owns an installation without roles, or NULL. The argument names the schema of the tenants' views.
(SELECT pg_get_userbyid(mark.relowner)::text
   FROM pg_class mark JOIN pg_namespace home ON home.oid = mark.relnamespace
  WHERE home.nspname = {views} AND mark.relname = 'fencepost_without_roles')

-- name: our_table(name)
-- The oid of a table, also for a role that may not use our schema, as after a restore without grants.
coalesce(to_regclass({name})::oid,
         (SELECT t.oid FROM pg_class t JOIN pg_namespace home ON home.oid = t.relnamespace
           WHERE t.relname = {name} AND home.nspname = btrim(split_part(current_setting('search_path'), ',', 1), '"')))

-- name: our_owner
(SELECT v.relowner FROM pg_class v WHERE v.oid = {our_table('fencepost_schema_version')})

-- name: is_our_relation(row)
-- The application's tables may be in our schema, and have our prefix or our owner.
{row}.relowner = {our_owner} AND {row}.relname ~ '^(webhook|fencepost)_'

-- name: has_text_in_id_or_name
(strpos(lower(t.id), lower(%(text)s)) > 0 OR strpos(lower(t.name), lower(%(text)s)) > 0)

-- name: tenant_label
-- The twin of tenant_label in text.py, for tenant n.
CASE WHEN n.name <> n.id THEN n.name || ' (' || n.id || ')' ELSE n.id END

-- name: mail_recipients
-- Who gets the e-mail of tenant n.
ARRAY(SELECT unnest(n.contacts) UNION SELECT c.value FROM jsonb_each_text(n.portal_contacts) c ORDER BY 1)

-- name: is_mail_set_up
-- Only workers need the mail server's setting. The latest ones count, even while they are all down.
EXISTS (SELECT FROM webhook_workers w
         WHERE w.sends_mail AND w.beat_at > (SELECT max(beat_at) FROM webhook_workers) - interval '1 minute')

-- name: is_release_served
-- True, or an error once a later release has migrated the schema. The module gives its `revision`.
fencepost_require_served('{revision}')
