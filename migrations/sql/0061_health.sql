-- Why workers give a subscription's deliveries back. A row counts until its example has moved on, so nothing has to clear it.
-- Few rows: none while nothing is wrong. A foreign key to the subscription would make the note wait for its lock.
CREATE TABLE webhook_releases (
    subscription_id uuid NOT NULL,
    reason          text NOT NULL,                  -- see fencepost/deliveries/reasons.py
    message         text,
    example_id      uuid NOT NULL,                  -- the latest delivery that was noted
    seq             integer NOT NULL,               -- the example's, at that time
    due_at          timestamptz NOT NULL,           -- likewise
    since           timestamptz NOT NULL,
    noted_at        timestamptz NOT NULL,
    PRIMARY KEY (subscription_id, reason)
);
GRANT SELECT, INSERT, DELETE, UPDATE (message, example_id, seq, due_at, since, noted_at) ON webhook_releases TO fencepost_worker;

-- When a long run of failures ended. Statistics cannot tell, because a quiet endpoint's last failure may be hours old.
CREATE TABLE webhook_recoveries (
    subscription_id uuid PRIMARY KEY,
    at              timestamptz NOT NULL
);
GRANT SELECT, INSERT, DELETE, UPDATE (at) ON webhook_recoveries TO fencepost_worker;

-- A subscription's next live delivery (lane 0) and crash suspect (lane 2). Through a tenant's view of the deliveries, the
-- planner could choose the index without lanes, and read the whole backlog.
CREATE VIEW webhook_queue_heads AS
SELECT s.id AS subscription_id, l.lane, d.id, d.next_attempt_at, d.updated_at
  FROM webhook_subscriptions s
 CROSS JOIN (VALUES (0), (2)) AS l(lane)
 CROSS JOIN LATERAL (
       SELECT d.id, d.next_attempt_at, d.updated_at FROM webhook_deliveries d
        WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = s.id AND d.lane = l.lane
        ORDER BY d.next_attempt_at
        LIMIT 1) d;

-- What holds up one tenant's deliveries or, without a tenant, all of them.
CREATE VIEW webhook_obstacles AS
SELECT NULL::text COLLATE "C" AS tenant, CASE count(*) WHEN 0 THEN 'no_worker' ELSE 'kms_away' END AS reason, max(w.trouble) AS message
  FROM webhook_workers w
 WHERE w.state <> 'stopped' AND w.beat_at > fencepost_now() - interval '30 seconds'
HAVING count(*) = count(w.trouble)
UNION ALL
SELECT m.tenant, 'moving', NULL
  FROM (SELECT r.tenant FROM webhook_residents r WHERE r.state IN ('arriving', 'leaving')
        UNION
        SELECT p.tenant FROM webhook_parcels p) m;

-- Under a name of its own, because a tenant's view of webhook_refused_rows is empty.
CREATE VIEW webhook_set_aside AS SELECT step, id, since, refused_at, error FROM webhook_refused_rows;

GRANT SELECT ON webhook_releases, webhook_recoveries, webhook_queue_heads, webhook_obstacles, webhook_set_aside
   TO fencepost_worker, fencepost_dashboard;
GRANT SELECT ON webhook_reported_slowdowns TO fencepost_worker;
