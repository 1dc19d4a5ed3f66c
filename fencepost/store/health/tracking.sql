-- Updates the incidents from the trail. Writers hold the lock of take_incidents.

-- name: take_incidents
-- Take the lock on updating incidents in a statement of its own, so that later statements see what the previous lock holder
-- committed.
SELECT pg_try_advisory_xact_lock('webhook_notices'::regclass::oid::integer, 0)

-- name: restart_after_restore
-- After a restore from another cluster, start over with this cluster's transaction ids. They will repeat those of restored rows, so
-- begun_at keeps those rows from being read again.
UPDATE webhook_incident_progress p SET upto = DEFAULT, pending = DEFAULT, begun_at = fencepost_now() WHERE {is_restored}

-- name: read_batch
-- Return how far the trail has been read, and the transaction id at which the next batch stops: just after the transaction that
-- wrote the batch's last row. The stop is NULL if all remaining rows fit in the batch.
SELECT p.upto, p.pending,
       (SELECT a.written_in + 1 FROM webhook_delivery_attempts a
         WHERE a.written_in >= p.upto AND a.written_in < pg_snapshot_xmax(pg_current_snapshot())::text::bigint
         ORDER BY a.written_in OFFSET %(rows)s LIMIT 1) AS stop,
       fencepost_now() AS now
  FROM webhook_incident_progress p

-- name: read_outcomes
-- Read each new trail row once, by its transaction id, as statistics/rollups.py explains. A discard is returned with a count of 0
-- attempts.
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
           CASE a.state WHEN 'FAILED' THEN a.detail END AS detail
      FROM fresh a
     WHERE a.state IN ('FAILED', 'DELIVERED', 'DISCARDED')
       AND a.created_at >= (SELECT coalesce(p.begun_at, '-infinity') FROM webhook_incident_progress p)
),
progress AS (
    -- Save how far the trail was read only if there were outcomes or that point has advanced far, to avoid writes to an idle
    -- database.
    UPDATE webhook_incident_progress p SET upto = r.upto, pending = r.pending
      FROM reach r
     WHERE EXISTS (SELECT FROM ends) OR r.upto > p.upto + 100 OR r.upto = %(stop)s
),
failures AS MATERIALIZED (
    SELECT d.subscription_id, e.*, coalesce(e.detail ->> 'class', 'failed') AS cause, n.state = 'DLQ' AS is_dead,
           d.event_type LIKE 'fencepost.%%' AS is_own
      FROM ends e
     CROSS JOIN LATERAL (SELECT d.subscription_id, d.event_type FROM webhook_deliveries d WHERE d.id = e.delivery_id OFFSET 0) d
     CROSS JOIN LATERAL (
           SELECT n.state, n.detail FROM webhook_delivery_attempts n WHERE n.delivery_id = e.delivery_id AND n.seq = e.seq + 1 OFFSET 0) n
     WHERE e.state = 'FAILED' AND d.event_type NOT LIKE 'fencepost.test%%'
       -- Ignore failures caused by a worker that stalled or aborted the request: they say nothing about the endpoint.
       AND e.detail ->> 'code' IS DISTINCT FROM 'aborted' AND n.detail ->> 'reason' IS DISTINCT FROM 'stalled'
       AND coalesce(e.detail ->> 'class', 'failed') = ANY (%(causes)s::text[])
),
watched AS MATERIALIZED (
    SELECT w.id, (SELECT s.filter IS NOT NULL OR s.keeps_bodies FROM webhook_subscriptions s WHERE s.id = w.id) AS has_expression
      FROM (SELECT f.subscription_id AS id FROM failures f
            UNION
            SELECT i.subscription_id FROM webhook_incidents i
             WHERE (i.closed_at IS NULL OR i.settled_at IS NULL) AND EXISTS (SELECT FROM ends)) w
),
others AS MATERIALIZED (
    SELECT d.subscription_id, d.event_id, e.delivery_id, e.at,
           e.state = 'DELIVERED' AND d.event_type NOT LIKE 'fencepost.test%%' AS is_success
      FROM ends e
     CROSS JOIN LATERAL (SELECT d.subscription_id, d.event_id, d.event_type FROM webhook_deliveries d WHERE d.id = e.delivery_id OFFSET 0) d
     WHERE e.state <> 'FAILED' AND EXISTS (SELECT FROM watched)
)
SELECT f.subscription_id, f.at, 1::bigint, f.delivery_id, f.cause, f.status, f.seq, f.is_dead, f.is_own FROM failures f
UNION ALL
SELECT o.subscription_id, max(o.at), count(*) FILTER (WHERE o.is_success),
       -- The newest delivery that went through its subscription's filter or transformation. Events addressed to one subscription
       -- are skipped, because they bypass its filter. The id is wrapped in an array, because uuid has no max().
       (max(ARRAY[o.delivery_id]) FILTER (
            WHERE w.has_expression AND (SELECT v.only_subscription_id FROM webhook_events v WHERE v.id = o.event_id) IS NULL))[1],
       NULL, NULL, 0, false, false
  FROM others o JOIN watched w ON w.id = o.subscription_id
 GROUP BY o.subscription_id, o.is_success, date_bin('1 second', o.at, 'epoch')

-- name: unpin_plan
SELECT set_config(name, NULL, true) FROM unnest('{enable_nestloop, enable_mergejoin, enable_sort}'::text[]) AS name

-- name: list_to_review
-- The subscriptions whose open incident may have changed without an attempt: by time passing (review_at), a pause, a resume or an
-- edit.
SELECT i.subscription_id
  FROM webhook_incidents i
  JOIN webhook_subscriptions s ON s.id = i.subscription_id
  LEFT JOIN webhook_tenants n ON n.id = s.tenant
 WHERE i.closed_at IS NULL
   AND (i.review_at <= %(now)s
        OR (s.state = 'paused') <> (i.paused_at IS NOT NULL)
        OR greatest(s.resumed_at, n.resumed_at) IS DISTINCT FROM i.resumed_at
        OR nullif(s.tenant, '*') IS DISTINCT FROM i.tenant
        OR coalesce(s.removed_at, s.off_at) IS NOT NULL)

-- name: read_endpoints
-- In a fleet, only a tenant's own node tracks its incidents. A subscription without a single tenant has separate incidents on every
-- node.
SELECT s.id, nullif(s.tenant, '*') AS tenant, s.paused_reason, s.paused_at, greatest(s.resumed_at, n.resumed_at) AS resumed_at,
       coalesce(s.removed_at, s.off_at) AS removed_at
  FROM unnest(%(subs)s::uuid[]) AS o(id)
 CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = o.id OFFSET 0) s
  LEFT JOIN LATERAL (SELECT n.resumed_at FROM webhook_tenants n WHERE n.id = s.tenant OFFSET 0) n ON true
 WHERE coalesce(s.tenant, '*') = '*' OR {is_ours}
    OR (SELECT i.tenant IS NULL FROM webhook_incidents i WHERE i.subscription_id = s.id AND i.closed_at IS NULL)

-- name: read_current
SELECT {columns} FROM webhook_incidents i WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.closed_at IS NULL

-- name: read_earlier_minutes
SELECT o.id, extract(epoch FROM r.starts_at)::bigint, r.delivered
  FROM unnest(%(subs)s::uuid[], %(times)s::timestamptz[]) AS o(id, at)
 CROSS JOIN LATERAL (
       SELECT r.starts_at, r.delivered FROM webhook_rollups r
        WHERE r.subscription_id = o.id AND r.minutes = 1
          AND r.starts_at >= date_bin('1 minute', o.at - %(recent)s, 'epoch') AND r.starts_at < date_bin('1 minute', o.at, 'epoch')
       OFFSET 0) r
 ORDER BY r.starts_at

-- name: delete_records
DELETE FROM webhook_incidents WHERE id = ANY (%(ids)s::uuid[])

-- name: write_records
-- Rows are written in the given order, so that a subscription's incident is closed before its next one is inserted.
INSERT INTO webhook_incidents ({columns})
SELECT {columns} FROM jsonb_populate_recordset(NULL::webhook_incidents, %(records)s)
    ON CONFLICT (id) DO UPDATE SET {assignments}

-- name: add_steps
INSERT INTO webhook_incident_steps (incident_id, at, kind, note)
SELECT * FROM unnest(%(ids)s::uuid[], %(times)s::timestamptz[], %(kinds)s::text[], %(notes)s::text[])
    ON CONFLICT DO NOTHING

-- name: is_missing
-- Whether a delivery that incident i delayed or lost is still dead or unfinished. Each of the three tests uses its own index.
((SELECT true FROM webhook_deliveries d WHERE {touched} AND d.dead_at >= i.began_at AND d.discarded_at IS NULL LIMIT 1)
 OR (SELECT true FROM webhook_deliveries d WHERE {touched} AND d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL LIMIT 1)
 OR (SELECT true FROM webhook_deliveries d WHERE {touched} AND d.worker_id IS NOT NULL LIMIT 1)) IS TRUE

-- name: list_complete
SELECT {columns} FROM webhook_incidents i
 WHERE i.subscription_id = ANY (%(subs)s::uuid[]) AND i.settled_at IS NULL AND i.recovered_at IS NOT NULL AND NOT {is_missing}

-- name: unsettle
UPDATE webhook_incidents i SET settled_at = NULL WHERE i.tenant = %(tenant)s AND i.settled_at >= i.recovered_at AND {is_missing}

-- name: pause_failing
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
failing AS MATERIALIZED (
    SELECT s.id, f.reason
      FROM unnest(%(subs)s::uuid[], %(reasons)s::text[], %(resumes)s::timestamptz[]) AS f(id, reason, resumed_at)
      JOIN webhook_subscriptions s ON s.id = f.id
     WHERE s.removed_at IS NULL
       AND s.state = 'active'                                                         -- guard: paused once
       AND (s.resumed_at IS NULL OR s.resumed_at <= f.resumed_at)                     -- guard: not resumed meanwhile
       FOR NO KEY UPDATE OF s SKIP LOCKED
),
paused AS (
    UPDATE webhook_subscriptions s SET state = 'paused', paused_reason = f.reason, paused_at = t.now, updated_at = t.now
      FROM failing f CROSS JOIN t
     WHERE s.id = f.id
    RETURNING s.id, s.paused_reason
)
INSERT INTO webhook_operator_actions (actor, action, target, params, affected, outcome)
SELECT 'worker ' || %(worker_id)s, 'subscription.pause', p.id::text, jsonb_build_object('reason', p.paused_reason), 1, 'done'
  FROM paused p
RETURNING target::uuid

-- name: forget_incidents
-- An incident is kept until all its events are delivered or discarded, unless its subscription was removed. Also delete the
-- incidents of removed tenants.
DELETE FROM webhook_incidents i
 WHERE (i.closed_at < (SELECT fencepost_now() - %(keep)s)
        AND (i.settled_at < (SELECT fencepost_now() - %(keep)s)
             OR (SELECT s.removed_at IS NOT NULL FROM webhook_subscriptions s WHERE s.id = i.subscription_id)))
    OR i.tenant IN (SELECT n.id FROM webhook_tenants n WHERE n.removed_at IS NOT NULL)
