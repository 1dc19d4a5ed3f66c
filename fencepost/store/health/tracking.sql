-- Updates the incidents from the trail. Writers hold the lock of try_lock_incidents.

-- name: try_lock_incidents
-- Take the lock on updating incidents in a statement of its own,
-- so that later statements see what the previous lock holder committed.
SELECT pg_try_advisory_xact_lock('webhook_notices'::regclass::oid::integer, 0)

-- name: restart_after_restore
-- After a restore from another cluster, start over with this cluster's transaction ids.
-- They will repeat those of restored rows, so begun_at keeps those rows from being read again.
UPDATE webhook_incident_progress p SET upto = DEFAULT, pending = DEFAULT, begun_at = fencepost_now()
 WHERE {is_from_another_cluster}

-- name: read_next_batch_bounds
-- Return how far the trail has been read, and where the next batch stops.
SELECT p.upto, p.pending, {batch_end_xid}, {last_batch_end_xid}, fencepost_now() AS now,
       -- Without new trail rows, skip read_new_attempt_outcomes: planning it takes milliseconds.
       pg_snapshot_xmax(pg_current_snapshot())::text::bigint > p.upto + 100 OR cardinality(p.pending) > 0
       OR (SELECT true FROM webhook_delivery_attempts a
            WHERE a.written_in >= p.upto ORDER BY a.written_in LIMIT 1) IS TRUE AS has_news
  FROM webhook_incident_progress p

-- name: read_new_attempt_outcomes
-- Read each new trail row once, by its transaction id, as statistics/rollups.py explains.
-- A row for discards has 0 attempts, the actor, and the number discarded.
-- A row for successes lists the deliveries that had been replayed.
WITH
reach AS MATERIALIZED (
    SELECT least(%(stop)s, pg_snapshot_xmax(s)::text::bigint) AS upto,
           ARRAY(SELECT x::text::bigint FROM pg_snapshot_xip(s) AS x WHERE x::text::bigint < %(stop)s) AS pending
      FROM pg_current_snapshot() AS s
),
fresh AS NOT MATERIALIZED (
    SELECT * FROM webhook_delivery_attempts a
     WHERE (a.written_in >= %(upto)s AND a.written_in < %(stop)s) OR a.written_in = ANY (%(pending)s::bigint[])
),
ends AS MATERIALIZED (
    SELECT a.delivery_id, a.seq, a.state, a.created_at AS at, a.http_status_code AS status,
           CASE WHEN a.state <> 'DELIVERED' THEN a.detail END AS detail
      FROM fresh a
     WHERE a.state IN ('FAILED', 'DELIVERED', 'DISCARDED') AND NOT {is_restored(a)}
       AND a.created_at >= (SELECT coalesce(p.begun_at, '-infinity') FROM webhook_incident_progress p)
),
progress AS (
    -- Save how far the trail was read only if there were outcomes or that point has advanced far,
    -- to avoid writes to an idle database.
    UPDATE webhook_incident_progress p SET upto = r.upto, pending = r.pending
      FROM reach r
     WHERE EXISTS (SELECT FROM ends) OR r.upto > p.upto + 100 OR r.upto = %(stop)s
),
failures AS MATERIALIZED (
    SELECT d.subscription_id, e.*, coalesce(e.detail ->> 'class', 'failed') AS cause, n.state = 'DLQ' AS is_dead,
           {is_own_type(d.event_type)} AS is_own,
           n.state = 'DLQ' AND n.detail ->> 'reason' <> 'budget_spent' AS is_rejected,
           (SELECT p.state FROM webhook_delivery_attempts p
             WHERE p.delivery_id = e.delivery_id AND p.seq < e.seq
               AND (p.state IN ('DLQ', 'DELIVERED')
                    OR p.state = 'FAILED' AND p.detail ->> 'class' = ANY (%(causes)s::text[]))
             ORDER BY p.delivery_id DESC, p.seq DESC LIMIT 1) IS DISTINCT FROM 'FAILED' AS is_first,
           (SELECT (e.detail -> 'retry_after_ms')::bigint * interval '1 millisecond' FROM webhook_subscriptions s
             WHERE e.status = 429 AND s.id = d.subscription_id AND {follows_endpoint_health}) AS rest
      FROM ends e
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.event_type FROM webhook_deliveries d WHERE d.id = e.delivery_id OFFSET 0) d
     CROSS JOIN LATERAL (
           SELECT n.state, n.detail FROM webhook_delivery_attempts n
            WHERE n.delivery_id = e.delivery_id AND n.seq = e.seq + 1 OFFSET 0) n
     WHERE e.state = 'FAILED' AND NOT fencepost_is_test(d.event_type)
       -- Ignore failures caused by a worker that stalled or aborted the request: they say nothing about the endpoint.
       AND e.detail ->> 'code' IS DISTINCT FROM 'aborted' AND n.detail ->> 'reason' IS DISTINCT FROM 'stalled'
       AND n.detail ->> 'reason' IS DISTINCT FROM 'gone'   -- a managed subscription's 410 is no trouble
       AND coalesce(e.detail ->> 'class', 'failed') = ANY (%(causes)s::text[])
),
watched AS MATERIALIZED (
    SELECT w.id, (SELECT s.filter IS NOT NULL OR s.transform IS NOT NULL FROM webhook_subscriptions s
                   WHERE s.id = w.id) AS has_expression
      FROM (SELECT f.subscription_id AS id FROM failures f
            UNION
            SELECT i.subscription_id FROM webhook_incidents i
             WHERE (i.closed_at IS NULL OR i.settled_at IS NULL) AND EXISTS (SELECT FROM ends)) w
),
others AS MATERIALIZED (
    SELECT d.subscription_id, d.event_id, d.lane, e.delivery_id, e.at, e.state = 'DELIVERED' AS is_success,
           fencepost_is_test(d.event_type) AS is_test,
           -- A discard by a filter has no actor.
           CASE WHEN NOT e.detail ? 'condition' THEN e.detail ->> 'operator' END AS actor,
           CASE WHEN e.detail ? 'operator'
                THEN (SELECT v.erased_at <= e.at FROM webhook_events v WHERE v.id = d.event_id) END IS TRUE AS is_erased
      FROM ends e
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.event_id, d.event_type, d.lane FROM webhook_deliveries d
            WHERE d.id = e.delivery_id OFFSET 0) d
     WHERE e.state <> 'FAILED' AND (e.state = 'DELIVERED' OR NOT fencepost_is_test(d.event_type))
       AND EXISTS (SELECT FROM watched)
)
SELECT f.subscription_id, f.at, 1::bigint, f.delivery_id, f.cause, f.status,
       f.seq, f.is_dead, f.is_own, f.is_rejected, f.is_first,
       f.rest, false, NULL, false, 0::bigint, NULL
  FROM failures f
UNION ALL
SELECT o.subscription_id, max(o.at), count(*) FILTER (WHERE o.is_success),
       -- The newest delivery that went through its subscription's filter or transformation.
       -- Events addressed to one subscription are skipped, because they bypass its filter.
       -- The id is wrapped in an array, because uuid has no max().
       (max(ARRAY[o.delivery_id]) FILTER (
            WHERE w.has_expression
              AND (SELECT v.only_subscription_id FROM webhook_events v WHERE v.id = o.event_id) IS NULL))[1],
       NULL, NULL, 0, false, false, false, false, NULL, o.is_test, o.actor, o.is_erased, count(o.actor),
       array_agg(o.delivery_id) FILTER (WHERE o.is_success AND o.lane = 1 AND NOT o.is_test)
  FROM others o JOIN watched w ON w.id = o.subscription_id
 GROUP BY o.subscription_id, o.is_success, o.is_test, o.actor, o.is_erased, date_bin('1 second', o.at, 'epoch')

-- name: reset_planner_settings
SELECT set_config(name, NULL, true) FROM unnest('{enable_nestloop, enable_mergejoin, enable_sort}'::text[]) AS name

-- name: reopen_incidents_after_off
-- Reopen an incident that was closed when its endpoint was turned off.
-- This applies if the endpoint was turned on since, however briefly, or if requests that were in flight have ended.
-- The rules close it again if the endpoint is off.
UPDATE webhook_incidents i SET closed_at = NULL, ended_by = NULL, is_end_told = false, review_at = %(now)s
 WHERE i.ended_by = 'off' AND i.settled_at IS NULL
   AND (SELECT s.removed_at IS NULL AND (s.off_at IS DISTINCT FROM i.closed_at OR s.id = ANY (%(subs)s::uuid[]))
          FROM webhook_subscriptions s WHERE s.id = i.subscription_id)
   AND {is_newest_incident}

-- name: is_newest_incident
(SELECT true FROM webhook_incidents n WHERE n.subscription_id = i.subscription_id AND n.id > i.id LIMIT 1) IS NULL

-- name: list_subscriptions_to_review
-- The subscriptions whose open incident may have changed without an attempt:
-- by time passing (review_at), a change of state or an edit.
-- A removal settles closed incidents too.
SELECT i.subscription_id
  FROM webhook_incidents i
  JOIN webhook_subscriptions s ON s.id = i.subscription_id
  LEFT JOIN webhook_tenants n ON n.id = s.tenant
 WHERE i.closed_at IS NULL
   AND (i.review_at <= %(now)s
        OR {subscription_stopped_at} IS DISTINCT FROM i.paused_at
        OR greatest(s.resumed_at, n.resumed_at) IS DISTINCT FROM i.resumed_at
        OR s.updated_at IS DISTINCT FROM i.edited_at
        OR nullif(s.tenant, '*') IS DISTINCT FROM i.tenant)
UNION
SELECT i.subscription_id FROM webhook_incidents i
 WHERE i.settled_at IS NULL
   AND (SELECT s.removed_at FROM webhook_subscriptions s WHERE s.id = i.subscription_id) IS NOT NULL

-- name: subscription_stopped_at
coalesce(s.removed_at, s.off_at, CASE WHEN s.state = 'paused' THEN s.paused_at END)

-- name: read_endpoint_states
SELECT s.id, nullif(s.tenant, '*') AS tenant, {subscription_state}, s.stop_cause,
       {subscription_stopped_at}, greatest(s.resumed_at, n.resumed_at) AS resumed_at,
       s.filter IS NOT NULL OR s.transform IS NOT NULL AS has_expression, s.updated_at AS edited_at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = o.id OFFSET 0) s
  LEFT JOIN LATERAL (SELECT n.resumed_at FROM webhook_tenants n WHERE n.id = s.tenant OFFSET 0) n ON true

-- name: read_current_incidents
SELECT {columns} FROM webhook_incidents i WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.closed_at IS NULL

-- name: read_successes_before_failure
SELECT o.id, extract(epoch FROM r.starts_at)::bigint, r.delivered
  FROM unnest(%(subs)s::uuid[], %(times)s::timestamptz[]) AS o(id, at)
 CROSS JOIN LATERAL (
       SELECT r.starts_at, r.delivered FROM webhook_rollups r
        WHERE r.subscription_id = o.id AND r.minutes = 1
          AND r.starts_at >= date_bin('1 minute', o.at - %(recent)s, 'epoch')
          AND r.starts_at < date_bin('1 minute', o.at, 'epoch')
       OFFSET 0) r
 ORDER BY r.starts_at

-- name: delete_incidents
DELETE FROM webhook_incidents WHERE id = ANY (%(ids)s::uuid[])

-- name: upsert_incidents
-- Rows are written in the given order, so that a subscription's incident is closed before its next one is inserted.
INSERT INTO webhook_incidents ({columns})
SELECT {columns} FROM jsonb_populate_recordset(NULL::webhook_incidents, %(records)s)
    ON CONFLICT (id) DO UPDATE SET {assignments}

-- name: append_incident_history
INSERT INTO webhook_incident_steps (incident_id, at, kind, note)
SELECT * FROM unnest(%(ids)s::uuid[], %(times)s::timestamptz[], %(kinds)s::text[], %(notes)s::text[])
    ON CONFLICT DO NOTHING

-- name: add_discard_steps
-- Add discards to the history of each incident that they belong to.
-- An operator's token may have the same name as a customer's.
-- So a discard is attributed to the customer only if the tenant has a matching action at that time.
INSERT INTO webhook_incident_steps (incident_id, at, kind, note, actor, is_by_customer)
SELECT i.id, g.at, CASE WHEN g.is_erased THEN 'erased' ELSE 'discarded' END, g.number::text, g.actor,
       ((SELECT true FROM (SELECT * FROM webhook_discards b WHERE b.tenant = i.tenant ORDER BY b.id DESC LIMIT 100) b
          WHERE b.started_by = g.actor AND b.started_at <= g.at AND (b.finished_at < g.at) IS NOT TRUE LIMIT 1)
        OR (SELECT true
              FROM (SELECT * FROM webhook_operator_actions o WHERE o.tenant = i.tenant ORDER BY o.id DESC LIMIT 1000) o
             WHERE o.actor = g.actor AND o.action = 'delivery.discard' AND o.outcome = 'done'
               AND o.created_at BETWEEN g.at - interval '1 second' AND g.at + interval '1 second' LIMIT 1)) IS TRUE
  FROM unnest(%(subs)s::uuid[], %(times)s::timestamptz[], %(actors)s::text[],
              %(are_erased)s::boolean[], %(numbers)s::bigint[])
       AS g(subscription_id, at, actor, is_erased, number)
  JOIN webhook_incidents i ON i.subscription_id = g.subscription_id AND g.at >= i.began_at
 WHERE i.closed_at IS NULL OR i.settled_at IS NULL OR g.at <= i.closed_at
    ON CONFLICT DO NOTHING

-- name: add_resent_steps
-- Note the arrivals that an incident's account cannot find by their bulk replay:
-- those that were replayed one by one, or by a replay that is older than the incident.
-- A later replay overwrites replay_id, so also note those that are older than the incident themselves.
INSERT INTO webhook_incident_steps (incident_id, at, kind, note)
SELECT i.id, max(d.updated_at), 'resent', array_agg(d.id)::text
  FROM unnest(%(ids)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (
       SELECT d.id, d.subscription_id, d.replay_id, d.created_at, d.updated_at
         FROM webhook_deliveries d WHERE d.id = o.id OFFSET 0) d
  JOIN webhook_incidents i ON i.subscription_id = d.subscription_id AND d.updated_at >= i.began_at
 WHERE (i.closed_at IS NULL OR i.settled_at IS NULL OR d.updated_at <= i.closed_at)
   AND (d.replay_id > fencepost_uuid7_floor(i.began_at) AND d.created_at >= i.began_at) IS NOT TRUE
 GROUP BY i.id
    ON CONFLICT DO NOTHING

-- name: list_incidents_to_settle
-- The incidents that recovered or were turned off, with the facts that decide whether they are settled.
-- The newest is checked even if settled, until its end is announced, because deliveries may be missing again.
SELECT i.*, {has_missing_deliveries} AS lacks_deliveries, s.off_periods IS NOT NULL AS was_off,
       s.state = 'off' AS is_off, s.removed_at,
       nullif(s.tenant, '*') IS DISTINCT FROM i.tenant AS is_reassigned
  FROM (SELECT {columns} FROM webhook_incidents i
         WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND (i.recovered_at IS NOT NULL OR i.ended_by = 'off')
           AND (i.settled_at IS NULL
                OR (i.recovered_at IS NOT NULL AND (i.settled_at > %(settled_after)s OR NOT i.is_end_told)
                    AND {is_newest_incident}))) i
  JOIN webhook_subscriptions s ON s.id = i.subscription_id

-- name: list_subscriptions_to_recheck
-- The subscriptions whose incidents may have become settled without a new trail row.
-- Either they were assigned to a tenant, or the events that they missed while off were given up, erased or deleted.
-- Such an event can commit late, so recently settled incidents are checked again.
SELECT DISTINCT i.subscription_id
  FROM webhook_incidents i
  JOIN webhook_subscriptions s ON s.id = i.subscription_id
 WHERE (i.settled_at IS NULL AND nullif(s.tenant, '*') IS DISTINCT FROM i.tenant)
    OR (s.off_periods IS NOT NULL AND i.recovered_at IS NOT NULL AND (i.settled_at <= %(settled_after)s) IS NOT TRUE)

-- name: list_settled_after_off
-- An event can be relayed long after it was published, and then passes by an endpoint that was off at that time.
SELECT {columns} FROM webhook_incidents i
 WHERE EXISTS (SELECT FROM webhook_source_marks) AND i.settled_at IS NOT NULL AND i.recovered_at IS NOT NULL
   AND (SELECT s.off_periods IS NOT NULL AND s.removed_at IS NULL
               AND nullif(s.tenant, '*') IS NOT DISTINCT FROM i.tenant
          FROM webhook_subscriptions s WHERE s.id = i.subscription_id)

-- name: unsettle_incidents
-- The incident's end is announced again, which corrects the last e-mail.
UPDATE webhook_incidents SET settled_at = NULL, is_end_told = false WHERE id = ANY (%(ids)s::uuid[])

-- name: pause_failing_subscriptions
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
to_stop (id, reason, judged_resumed_at) AS (
    SELECT f.id, f.reason, coalesce(f.resumed_at, '-infinity')
      FROM unnest(%(subs)s::uuid[], %(reasons)s::text[], %(resumes)s::timestamptz[]) AS f(id, reason, resumed_at)
),
{stop_ctes}
SELECT id FROM paused

-- name: delete_old_incidents
-- An incident is kept until it is settled, unless its subscription has been off or removed all that time.
-- Also delete the incidents of removed tenants.
DELETE FROM webhook_incidents
 WHERE id = ANY (ARRAY(
       SELECT i.id FROM webhook_incidents i
        WHERE (i.closed_at < (SELECT fencepost_now() - %(keep)s)
               AND (i.settled_at < (SELECT fencepost_now() - %(keep)s)
                    OR (SELECT coalesce(s.removed_at, s.off_at) < (SELECT fencepost_now() - %(keep)s)
                          FROM webhook_subscriptions s WHERE s.id = i.subscription_id)))
           OR i.tenant IN (SELECT n.id FROM webhook_tenants n WHERE n.removed_at IS NOT NULL)
        LIMIT %(limit)s FOR UPDATE SKIP LOCKED))
