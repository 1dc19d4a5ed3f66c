-- With several workers, 0.4.0 could leave a streak that a success had ended.
DELETE FROM webhook_failing_subscriptions f
 WHERE EXISTS (SELECT FROM webhook_rollups r
                WHERE r.subscription_id = f.subscription_id AND r.minutes IN (1, 60) AND r.starts_at > f.since AND r.delivered > 0)
    OR EXISTS (SELECT FROM (SELECT * FROM webhook_deliveries d WHERE d.subscription_id = f.subscription_id ORDER BY d.id DESC LIMIT 100) d
                WHERE d.current_state = 'DELIVERED' AND d.updated_at > f.since AND d.event_type NOT LIKE 'fencepost.test%');

-- The first worker to review these rows decides their health.
WITH
signs AS (
    SELECT f.subscription_id, f.since, f.since AS failing_since, NULL::timestamptz AS told_at FROM webhook_failing_subscriptions f
    UNION ALL
    SELECT a.subscription_id, a.since, NULL, NULL FROM webhook_alerts a WHERE a.kind = 'subscription.failing' AND a.closed_at IS NULL
    UNION ALL
    SELECT n.subscription_id, n.since, NULL, n.since + interval '10 minutes' FROM webhook_notices n WHERE n.kind = 'failing'
    UNION ALL
    SELECT n.subscription_id, n.since, NULL, n.noted_at FROM webhook_news n WHERE n.reason IN ('failing failing', 'paused failing', 'paused gone')
    UNION ALL
    SELECT s.id, b.since, b.since, (SELECT s.paused_at FROM webhook_notices n WHERE n.subscription_id = s.id AND n.kind = 'paused')
      FROM webhook_subscriptions s
     CROSS JOIN LATERAL (
           SELECT coalesce((substring(s.paused_reason FROM '^failing without one success since (\d{4}-\d\d-\d\d \d\d:\d\d) UTC$') || 'Z')::timestamptz,
                           CASE s.paused_reason WHEN 'the endpoint answered 410 Gone' THEN s.paused_at END) AS since) b
     WHERE s.state = 'paused' AND b.since IS NOT NULL
),
troubled AS (
    -- A worker noted the streak a moment after its first failure.
    SELECT subscription_id, min(since) - interval '5 seconds' AS since, min(failing_since) AS failing_since, min(told_at) AS told_at
      FROM signs GROUP BY subscription_id
)
INSERT INTO webhook_incidents
       (id, subscription_id, tenant, health, cause, status, began_at, opened_at, told_at, streak, failing_since, is_of_own_events,
        first_failure_id, first_failure_seq, last_failure_id, last_failure_seq, last_failure_at, oldest_delivery_id, review_at)
SELECT fencepost_uuid7(b.began_at), s.id, nullif(s.tenant, '*'), CASE WHEN o.is_open THEN 'failing' ELSE 'degraded' END,
       webhook_error(l.last_error, l.last_status), l.last_status, b.began_at, CASE WHEN o.is_open THEN b.began_at END, t.told_at,
       CASE WHEN t.failing_since IS NULL THEN 0 ELSE c.failures END, t.failing_since, c.are_own,
       e.id, e.seq - 1, l.id, l.seq - 1, greatest(l.updated_at, b.began_at), e.id, fencepost_now()
  FROM troubled t
  JOIN webhook_subscriptions s ON s.id = t.subscription_id AND s.removed_at IS NULL
 CROSS JOIN LATERAL (SELECT * FROM webhook_deliveries d WHERE d.subscription_id = s.id AND d.last_error IS NOT NULL ORDER BY d.id DESC LIMIT 1) l
 CROSS JOIN LATERAL (
       SELECT * FROM webhook_deliveries d
        WHERE d.subscription_id = s.id AND d.last_error IS NOT NULL AND (d.updated_at >= t.since OR d.id = l.id)
        ORDER BY d.id LIMIT 1) e
 CROSS JOIN LATERAL (SELECT greatest(t.since, s.tenant_since) AS began_at) b
 CROSS JOIN LATERAL (
       SELECT least(10, sum(greatest(1, d.attempt_count - d.budget_start))) AS failures, bool_and(d.event_type LIKE 'fencepost.%') AS are_own
         FROM (SELECT * FROM webhook_deliveries d
                WHERE d.subscription_id = s.id AND d.last_error IS NOT NULL AND d.id >= e.id ORDER BY d.id DESC LIMIT 10) d) c
 CROSS JOIN LATERAL (SELECT c.failures > 1 OR t.told_at IS NOT NULL OR s.state = 'paused' AS is_open) o;

INSERT INTO webhook_incident_steps (incident_id, at, kind)
SELECT i.id, i.told_at, 'told' FROM webhook_incidents i WHERE i.told_at IS NOT NULL;
