-- The account of an endpoint's events (health/account.py). Its counts and its lists are built from the same fragments.
--
-- An endpoint's missing deliveries belong to no single incident: all that are missing now count, however old.
-- But those of other troubles are counted apart.
-- An incident adds its history: the deliveries that arrived late or were discarded since it began.
--
-- In a fragment, d is a delivery and {sub} the id of its subscription. {i[column]} reads a column of the incident.

-- name: delivery_place
-- NULL for a delivery that is in no account: a test, or a new one that nothing has held up.
CASE WHEN d.dead_reason = 'filtered' THEN 'filtered'
     WHEN fencepost_is_test(d.event_type) AND (d.dead_at IS NULL OR d.discarded_at IS NOT NULL) THEN NULL
     WHEN d.current_state = 'DELIVERED' THEN 'arrived'
     -- Usually no event is erased, so checking that first saves the lookups.
     WHEN (SELECT true FROM webhook_events e WHERE e.erased_at IS NOT NULL LIMIT 1) IS TRUE
          AND (SELECT e.erased_at FROM webhook_events e WHERE e.id = d.event_id AND e.erased_at IS NOT NULL)
              <= coalesce(d.discarded_at, 'infinity') THEN 'erased'
     WHEN d.discarded_at IS NOT NULL THEN 'discarded'
     WHEN d.dead_at IS NOT NULL THEN 'dead'
     WHEN d.worker_id IS NULL AND {is_paused} THEN 'held'
     WHEN {is_deferred} OR {is_on_hold} THEN 'waiting'
     WHEN {is_awaited_by_incident} OR d.last_error IS NOT NULL
          OR d.created_at < (SELECT fencepost_now() - interval '1 minute') THEN 'waiting' END

-- name: place_in_incident
CASE WHEN d.dead_reason IS DISTINCT FROM 'filtered' AND {is_sent_again_after_settling} THEN {former_place}
     ELSE {delivery_place} END

-- name: is_sent_again_after_settling
-- A settled incident lacks nothing, so such a delivery keeps its former place until it arrives.
(d.current_state <> 'DELIVERED' AND NOT {includes_missing_deliveries}
 AND (d.discarded_at IS NULL OR d.dead_at > {history_ended_at}) AND {former_place} IS NOT NULL)

-- name: former_place
-- How a delivery had ended since the incident began, before it was sent again.
(SELECT CASE WHEN bool_or(a.state = 'DELIVERED') THEN 'arrived' WHEN bool_or(a.state = 'DISCARDED') THEN 'discarded' END
   FROM webhook_delivery_attempts a
  WHERE a.delivery_id = d.id AND a.seq < d.seq - 1 AND a.created_at >= {i[began_at]})

-- name: has_arrived_or_is_sent_again
(d.current_state = 'DELIVERED' OR {is_sent_again_after_settling})

-- name: is_paused
-- A tenant's pause also holds the deliveries of its removed subscriptions.
(SELECT ({is_paused_or_off} AND s.removed_at IS NULL) OR {has_paused_tenant}
   FROM webhook_subscriptions s WHERE s.id = {sub})

-- name: was_held_up
-- Whether a delivery has failed (a success has five trail rows), was deferred, or waited a second for its first request.
-- Once true, this stays true. So a delivery that an incident counts while it waits is also counted when it has arrived.
(d.seq > 5 OR d.deferred_for IS NOT NULL
 OR coalesce(d.first_attempt_at, (SELECT fencepost_now())) >= d.created_at + interval '1 second')

-- name: is_awaited_by_incident
-- Whether an incident waits for this unfinished delivery: it was held up before the trouble ended, or was replayed.
-- A later one does not count, or the incident of a busy endpoint would never be settled.
(d.lane = 1 OR d.replay_id IS NOT NULL
 OR {was_held_up}
    AND d.created_at <= (SELECT max({trouble_of_u_ended_at}) FROM webhook_incidents u
                          WHERE u.subscription_id = {sub} AND u.opened_at IS NOT NULL AND u.settled_at IS NULL))

-- name: trouble_ended_at
-- When an incident's trouble ended. After a recovery, it lasts until the backlog is gone or the incident is closed.
-- Failures belong to it until it is closed.
CASE WHEN {i[recovered_at]} IS NOT NULL
     THEN greatest({i[last_failure_at]}, least({i[settled_at]}, {i[closed_at]}, '9999-01-01'))
     WHEN {i[settled_at]} IS NOT NULL THEN {i[closed_at]} ELSE '9999-01-01' END

-- name: history_ended_at
-- When an incident's history ends.
CASE WHEN {i[settled_at]} IS NULL OR {i[closed_at]} IS NULL THEN '9999-01-01'
     ELSE greatest({i[settled_at]}, {i[closed_at]}) END

-- name: is_queued
-- This and the next five fragments select disjoint sets of deliveries, each by one index.
d.subscription_id = {sub} AND {is_waiting}

-- name: is_leased
d.subscription_id = {sub} AND d.worker_id IS NOT NULL

-- name: is_dead_letter
d.subscription_id = {sub} AND d.dead_at IS NOT NULL AND d.discarded_at IS NULL

-- name: has_arrived_late
d.subscription_id = {sub} AND {has_arrived_or_is_sent_again} AND {was_delayed}

-- name: has_arrived_by_replay
-- Deliveries outside was_delayed that a replay or backfill has delivered since the incident began.
-- Stored 'replayed' steps name replays that ran in another database, from which the deliveries came.
-- The 'resent' steps list the deliveries that were sent again outside any of these replays, or are older than the incident.
(d.replay_id = ANY (ARRAY(
     SELECT r.id FROM webhook_started_replays r
      WHERE r.subscription_id = {sub} AND r.id >= fencepost_uuid7_floor({i[began_at]} - interval '1 hour')
        AND r.started_at BETWEEN {i[began_at]} AND {history_ended_at}
     UNION ALL
     SELECT s.note::uuid FROM webhook_incident_steps s WHERE s.incident_id = %(f_incident)s AND s.kind = 'replayed'))
 OR d.id = ANY (ARRAY(
     SELECT unnest(s.note::uuid[]) FROM webhook_incident_steps s
      WHERE s.incident_id = %(f_incident)s AND s.kind = 'resent')))
AND (d.subscription_id = {sub} AND {has_arrived_or_is_sent_again} AND NOT ({was_delayed})) IS TRUE

-- name: was_discarded_in_incident
-- What was still missing when an incident was ended for good stays in its account, however late it is discarded.
d.subscription_id = {sub} AND d.dead_at IS NOT NULL AND d.discarded_at >= {i[began_at]}
AND (d.dead_at <= {history_ended_at} OR {includes_missing_deliveries})
AND (d.dead_reason <> 'filtered' OR {was_filtered_out_late})

-- name: was_filtered_out_late
-- A filter runs just before the request, so an incident may have counted a delivery that it then leaves out.
d.created_at <= {trouble_ended_at}
AND (d.attempt_count > 0 OR d.deferred_for IS NOT NULL OR d.dead_at >= d.created_at + interval '1 second')

-- name: was_delayed
-- The finished deliveries that delivery_place counted, or would have, between an incident's start and its trouble's end.
-- Those of the minute before it may still have been on their way, although they are older than any that failed.
d.id >= least({i[oldest_delivery_id]}, fencepost_uuid7_floor({i[began_at]} - interval '1 minute'))
AND d.id < fencepost_uuid7_floor({trouble_ended_at} + interval '1 millisecond')
AND d.created_at <= {trouble_ended_at} AND d.updated_at >= {i[began_at]}
AND ({was_held_up} OR d.updated_at >= d.created_at + interval '1 minute'
     OR {i[resumed_at]} BETWEEN d.created_at AND d.updated_at) IS TRUE

-- name: includes_missing_deliveries
-- Whether an incident's account includes its endpoint's missing deliveries.
-- Removing a subscription settles its incident even if some are still missing.
({i[settled_at]} IS NULL
 OR {i[settled_at]} >= (SELECT s.removed_at FROM webhook_subscriptions s WHERE s.id = {sub})) IS TRUE

-- name: incident_column
(SELECT i.{} FROM webhook_incidents i WHERE i.id = %(f_incident)s)

-- name: delivery_ids_subquery
SELECT d.id FROM webhook_deliveries d WHERE {condition}

-- name: id_in_subquery_condition
-- The array makes the planner start from these ids,
-- instead of reading the subscription's whole history in the list's order.
d.id = ANY (ARRAY({ids}))

-- name: deliveries_to_count_subquery
(SELECT d.id, d.event_id, d.event_type, d.current_state, d.lane, d.replay_id, d.worker_id, d.attempt_count, d.last_error,
        d.last_status, d.dead_reason, d.created_at, d.dead_at, d.discarded_at,
        d.seq, d.first_attempt_at, d.next_attempt_at, d.deferred_for, d.deferred_from, d.deferred_until
   FROM webhook_deliveries d
  WHERE {condition}
    AND ({is_history} OR (d.tenant IS NOT NULL OR NOT %(for_customer)s) AND (d.created_at < %(until)s) IS NOT FALSE)
  LIMIT %(maximum)s)

-- name: kind_apart
-- NULL for an incident's own delivery, which stays its own whenever it dies.
-- One that had failed before the incident becomes its own by dying in it, or by arriving.
CASE WHEN d.dead_at < o.began_at THEN 'older'
     WHEN d.created_at > o.over_at THEN CASE WHEN {place} IN ('waiting', 'held') THEN 'newer' ELSE 'later' END
     WHEN d.id < o.first_id
          AND (SELECT bool_or(a.state = 'FAILED' AND a.created_at < o.began_at)
                      AND NOT bool_or(a.created_at >= o.began_at
                                      AND (a.state = 'DELIVERED' OR a.state = 'DLQ' AND (a.created_at > o.over_at) IS NOT TRUE))
                 FROM webhook_delivery_attempts a WHERE a.delivery_id = d.id)
     THEN CASE WHEN {place} IN ('waiting', 'held') THEN 'retried' ELSE 'older' END END

-- name: is_in_part
-- The row o is what bounds_params gives to the counts.
(SELECT coalesce({kind}, 'own')
   FROM (SELECT i.began_at, CASE WHEN i.recovered_at IS NOT NULL THEN i.closed_at END, i.first_failure_id
           FROM webhook_incidents i WHERE i.id = %(f_incident)s) AS o(began_at, over_at, first_id)) = {part}

-- name: count_deliveries_by_place
-- All counts are in one statement, so that a delivery that changes state meanwhile is counted once.
SELECT o.id, c.*
  FROM unnest(%(subs)s::uuid[], %(starts)s::timestamptz[], %(ends)s::timestamptz[], %(firsts)s::uuid[])
       AS o(id, began_at, over_at, first_id)
 CROSS JOIN LATERAL (
       SELECT d.kind,
              count(*) FILTER (WHERE d.place = 'arrived') AS arrived,
              count(*) FILTER (WHERE d.place = 'waiting') AS waiting,
              count(*) FILTER (WHERE d.place = 'held') AS paused,
              count(*) FILTER (WHERE d.place = 'dead') AS dead,
              count(*) FILTER (WHERE d.place = 'discarded') AS discarded,
              count(*) FILTER (WHERE d.place = 'discarded' AND d.is_sent_again) AS taken_back,
              count(*) FILTER (WHERE d.place = 'filtered') AS filtered,
              count(*) FILTER (WHERE d.place = 'erased') AS erased,
              count(*) FILTER (WHERE d.place = 'erased' AND d.discarded_at IS NULL) AS to_close,
              count(*) FILTER (WHERE d.place = 'erased' AND d.dead_at IS NULL) AS erased_waiting,
              count(*) FILTER (WHERE d.attempt_count = 0 AND d.place IN ('waiting', 'held', 'dead')) AS untried,
              count(*) FILTER (WHERE d.is_on_hold AND d.place IN ('waiting', 'held')) AS on_hold,
              count(*) FILTER (WHERE (d.is_on_hold OR d.awaits_probe)
                                 AND d.place IN ('waiting', 'held', 'dead')) AS staying,
              min(d.created_at) FILTER (WHERE d.place IN ('waiting', 'held', 'dead')) AS oldest_at,
              min(d.created_at) FILTER (WHERE d.place = 'held') AS oldest_paused_at,
              max(coalesce(d.dead_at, d.created_at)) FILTER (WHERE d.place <> 'arrived' AND d.discarded_at IS NULL) AS dated
         FROM (SELECT {place} AS place, {kind} AS kind, d.attempt_count, d.created_at, d.dead_at, d.discarded_at,
                      {is_on_hold} AS is_on_hold, {is_sent_again} AS is_sent_again,
                      d.current_state = 'ENCRYPTED' AND {is_deferred} AS awaits_probe
                 FROM ({rows}) d OFFSET 0) d
        GROUP BY 1) c

-- name: has_missing_deliveries
-- Whether an incident of the subscription still has deliveries to wait for.
((SELECT true FROM webhook_deliveries d WHERE {is_dead_letter} LIMIT 1)
 OR (SELECT true FROM webhook_deliveries d
      WHERE {is_queued} AND ({is_awaited_by_incident} OR {is_paused}) AND NOT fencepost_is_test(d.event_type) LIMIT 1)
 OR (SELECT true FROM webhook_deliveries d
      WHERE {is_leased} AND {is_awaited_by_incident} AND NOT fencepost_is_test(d.event_type) LIMIT 1)) IS TRUE

-- name: off_periods_join
-- The periods p in which subscription s was off. In the fragments that follow, its id is the parameter passed_by.
webhook_subscriptions s
CROSS JOIN jsonb_to_recordset(s.off_periods)
        AS p(since timestamptz, until timestamptz, event_types text[],
             given_up_at timestamptz, given_up integer, is_by_customer boolean)

-- name: matches_type_patterns(patterns)
-- Whether event e matches these event type patterns. An event that is addressed to the subscription needs no pattern.
CASE WHEN e.only_subscription_id IS NOT NULL
     THEN e.only_subscription_id = %(passed_by)s AND NOT fencepost_is_test(e.event_type)
     WHEN {is_reserved_type(e.event_type)} THEN fencepost_takes_type((SELECT {patterns}), e.event_type)
     ELSE e.event_type LIKE ANY ((SELECT {patterns})::text[]) END

-- name: subscription_column(name)
(SELECT o.{name} FROM webhook_subscriptions o WHERE o.id = %(passed_by)s)

-- name: its_tenant
{subscription_column(tenant)}

-- name: patterns_today
fencepost_patterns({subscription_column(event_types)})

-- name: patterns_while_off
fencepost_patterns(p.event_types)

-- name: was_meant_for_subscription
-- Whether the subscription would have got event e, had it been on.
({its_tenant} = '*' OR e.tenant IS NOT DISTINCT FROM {its_tenant})
AND (e.tenant IS NOT NULL AND e.created_at < {subscription_column(tenant_since)}) IS NOT TRUE
AND {matches_type_patterns({patterns_while_off})}
AND (((SELECT webhook_closed_periods({its_tenant})) ->> e.event_type)::tstzmultirange @> e.created_at) IS NOT TRUE

-- name: is_type_private
e.event_type = ANY ((SELECT webhook_closed_types({its_tenant}))::text[])

-- name: can_be_sent_now
-- Whether event e can be sent to the subscription today.
e.erased_at IS NULL AND NOT e.is_discarded AND {matches_type_patterns({patterns_today})} AND NOT {is_type_private}

-- name: has_no_delivery
(SELECT true FROM webhook_deliveries d WHERE d.event_id = e.id AND d.subscription_id = %(passed_by)s) IS NULL

-- name: has_passed_by
(SELECT true FROM {off_periods_join}
  WHERE s.id = %(passed_by)s AND e.created_at >= p.since AND (e.created_at < least(p.until, s.removed_at)) IS NOT FALSE
    AND {was_meant_for_subscription} AND {has_no_delivery}
  LIMIT 1)

-- name: read_trouble_since
-- When the trouble that an incident belongs to began:
-- with the oldest incident that was not settled yet when this one began.
SELECT least(%(began_at)s, min(u.began_at))
  FROM webhook_incidents u
 WHERE u.subscription_id = %(sub)s AND u.opened_at IS NOT NULL
   AND (u.settled_at < %(began_at)s) IS NOT TRUE

-- name: read_unsettled_since
SELECT min(u.began_at) FROM webhook_incidents u
 WHERE u.subscription_id = %(sub)s AND u.opened_at IS NOT NULL AND u.settled_at IS NULL

-- name: read_tenant_if_ever_off
SELECT nullif(s.tenant, '*') FROM webhook_subscriptions s WHERE s.id = %(passed_by)s AND s.off_periods IS NOT NULL

-- name: count_events_passed_by_while_off
-- Count the events that the subscription missed in each off period that ends after %(since)s.
-- An event's id has the producer's time, so allow an hour of difference from the database's, as a backfill does.
-- The search scans at most %(reach)s events on either side of a period's start.
-- It looks up the deliveries of at most %(maximum)s events.
WITH events AS NOT MATERIALIZED (
    SELECT * FROM webhook_published_events e WHERE %(tenant)s::text IS NULL OR e.tenant = %(tenant)s
)
SELECT p.since, b.until, p.event_types, c.passed_by, c.erased,
       CASE WHEN fencepost_tenant() IS NULL THEN 0 ELSE c.closed END AS hidden,
       c.discarded, c.to_fetch, c.on_hold,
       (c.meant = %(maximum)s OR num_nonnulls(cut.low, cut.high) > 0) IS TRUE AS is_cut,
       p.given_up_at, p.given_up, p.is_by_customer,
       (SELECT o.actor FROM webhook_operator_actions o
         WHERE o.target = s.id::text AND o.action = 'subscription.give_up'
           AND o.outcome = 'done' AND o.created_at >= p.given_up_at
         ORDER BY o.created_at LIMIT 1) AS given_up_by
  FROM {off_periods_join}
 CROSS JOIN LATERAL (SELECT least(p.until, s.removed_at, %(until)s, fencepost_now()) AS until OFFSET 0) b
 CROSS JOIN LATERAL (
       SELECT fencepost_uuid7_floor(p.since - interval '1 hour') AS low, fencepost_uuid7_floor(p.since) AS start,
              fencepost_uuid7_floor(b.until + interval '1 hour') AS high
       OFFSET 0) r
  LEFT JOIN LATERAL (
       SELECT (SELECT e.id FROM events e
                WHERE e.id >= r.low AND e.id < r.start ORDER BY e.id DESC OFFSET %(reach)s LIMIT 1) AS low,
              (SELECT e.id FROM events e
                WHERE e.id >= r.start AND e.id < r.high ORDER BY e.id OFFSET %(reach)s LIMIT 1) AS high
        WHERE %(reach)s::bigint IS NOT NULL
       OFFSET 0) cut ON true
 CROSS JOIN LATERAL (
       SELECT count(*) AS meant, count(*) FILTER (WHERE e.is_unsent) AS passed_by,
              count(e.erased_at) FILTER (WHERE e.is_unsent) AS erased,
              count(*) FILTER (WHERE e.is_unsent AND e.is_closed) AS closed,
              count(*) FILTER (WHERE e.is_unsent AND e.is_discarded AND e.erased_at IS NULL) AS discarded,
              count(*) FILTER (WHERE e.is_unsent AND e.is_wanted) AS to_fetch,
              count(*) FILTER (WHERE e.is_unsent AND e.is_wanted AND e.is_on_hold) AS on_hold
         FROM (SELECT e.erased_at, e.is_discarded, {has_no_delivery} AS is_unsent, {is_type_private} AS is_closed,
                      {can_be_sent_now} AND (e.stored_at <= p.given_up_at) IS NOT TRUE AS is_wanted,
                      {is_type_on_hold(e.event_type)} AS is_on_hold
                 FROM (SELECT * FROM events e
                        WHERE e.id >= coalesce(cut.low, r.low) AND e.id < coalesce(cut.high, r.high)
                       UNION ALL
                       SELECT * FROM events e
                        WHERE e.id = ANY (ARRAY(SELECT m.id FROM webhook_misdated_events(p.since, b.until) m
                                                 WHERE %(tenant)s::text IS NULL OR m.tenant = %(tenant)s))) e
                WHERE e.created_at >= p.since AND e.created_at < b.until AND {was_meant_for_subscription}
                LIMIT %(maximum)s OFFSET 0) e) c
 WHERE s.id = %(passed_by)s AND p.since <= b.until AND coalesce(p.until, 'infinity') > %(since)s
 ORDER BY p.since

-- name: may_more_have_passed_by
SELECT webhook_has_older_publisher(s.id) FROM webhook_subscriptions s WHERE s.id = %(sub)s AND s.off_periods IS NOT NULL

-- name: is_fan_out_behind
SELECT true FROM webhook_tenant_outbox o
 WHERE o.created_at < fencepost_now() - interval '1 second'
   AND (%(tenant)s::text = '*' OR o.tenant = %(tenant)s OR (o.tenant IS NULL AND %(tenant)s IS NULL))
 LIMIT 1

-- name: awaits_fan_out
-- Whether events that would be in the subscription's account await their fan-out, or the outbox is too long to check.
-- As in delivery_place, an event from after the recovery counts once it is a minute old.
WITH
s AS MATERIALIZED (
    SELECT s.id, s.tenant, s.event_type_patterns AS patterns,
           least(t.now - interval '1 second',
                 greatest(coalesce(%(recovered_at)s, t.now), t.now - interval '1 minute')) AS until
      FROM webhook_subscriptions s CROSS JOIN fencepost_now() AS t(now)
     WHERE s.id = %(sub)s AND s.removed_at IS NULL AND s.state <> 'off'
),
oldest AS (SELECT o.event_id, o.tenant, o.created_at FROM webhook_tenant_outbox o ORDER BY o.id LIMIT %(maximum)s)
SELECT count(*) = %(maximum)s
       OR bool_or((s.tenant = '*' OR s.tenant IS NOT DISTINCT FROM o.tenant)
                  AND (SELECT coalesce(e.only_subscription_id = s.id, fencepost_takes_type(s.patterns, e.event_type))
                         FROM webhook_events e WHERE e.id = o.event_id AND NOT {is_own_type(e.event_type)}))
  FROM s JOIN oldest o ON o.created_at < s.until

-- name: give_up_passed_by
-- Mark the off periods that begin at the given times as given up, each with its number of events.
-- Events that are relayed from a source later are not given up.
UPDATE webhook_subscriptions s
   SET off_periods = (
       SELECT jsonb_agg(CASE WHEN g.number IS NULL THEN p.period
                             ELSE p.period || jsonb_build_object(
                                      'given_up_at', fencepost_now(),
                                      'given_up', g.number + coalesce((p.period -> 'given_up')::integer, 0),
                                      'is_by_customer', fencepost_tenant() IS NOT NULL) END
                        ORDER BY p.place)
         FROM jsonb_array_elements(s.off_periods) WITH ORDINALITY AS p(period, place)
         LEFT JOIN unnest(%(starts)s::timestamptz[], %(numbers)s::integer[]) AS g(since, number)
           ON g.since = (p.period ->> 'since')::timestamptz AND p.period ->> 'until' IS NOT NULL)
 WHERE s.id = %(sub)s

-- name: read_discards
-- Read discards from the incident's steps, which remain after retention has deleted the deliveries.
-- A bulk discard writes a step every few seconds, so the steps are added up.
-- A discard is undone once none of its deliveries is discarded any more.
SELECT max(s.at), s.kind, sum(s.note::integer), s.actor, s.is_by_customer,
       NOT bool_or(date_trunc('second', s.at) = ANY (ARRAY(
           SELECT DISTINCT date_trunc('second', d.discarded_at)
             FROM (SELECT d.discarded_at FROM webhook_deliveries d
                    WHERE {was_discarded_in_incident} LIMIT %(maximum)s) d))) AS is_undone
  FROM webhook_incident_steps s
 WHERE s.incident_id = %(f_incident)s AND s.kind IN ('discarded', 'erased')
 GROUP BY s.kind, s.actor, s.is_by_customer, date_bin('10 minutes', s.at, 'epoch')

-- name: read_discards_from_trail
-- A fallback for incidents that have no such steps.
-- The trail does not say whether an operator or the customer discarded, so a tenant gets no rows.
SELECT max(d.discarded_at), 'discarded', count(*), a.detail ->> 'operator', false
  FROM (SELECT d.id, d.seq, d.discarded_at FROM webhook_deliveries d WHERE {is_discarded} LIMIT %(maximum)s) d
  JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'DISCARDED' AND a.seq >= d.seq - 1
 WHERE fencepost_tenant() IS NULL
 GROUP BY 4

-- name: erased_events_with_delivery_subquery
SELECT d.event_id FROM webhook_deliveries d WHERE {is_erased} LIMIT 100

-- name: erased_passed_by_events_subquery
SELECT e.id FROM webhook_events e
 WHERE e.erased_at >= %(since)s AND e.created_at >= %(since)s AND {has_passed_by} LIMIT 100

-- name: read_who_erased_events
-- Who erased these events. A tenant's audit log lacks what operators did.
SELECT max(e.erased_at), 'erased', 0, o.actor, o.tenant IS NOT NULL
  FROM ({events}) d(event_id)
  JOIN webhook_events e ON e.id = d.event_id
  LEFT JOIN webhook_operator_actions o ON o.target = e.id::text AND o.action = 'event.erase' AND o.outcome = 'done'
 GROUP BY o.actor, o.tenant IS NOT NULL
