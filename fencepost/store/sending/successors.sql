-- name: record_successes_and_lease_successors
-- A subscription at its limit can start nothing until one of its deliveries ends, so each would need a claim of its own.
-- Instead, the statement that records a success leases a successor, with the claim's own fragments.
-- One lease replaces another in one commit. So no other claim can see room that is not there, and no limit's row is locked.
-- Whenever there is more to weigh, nothing is leased, and the claim decides.
WITH
{success_ctes},
{refused_cte},
rooms AS MATERIALIZED (
    SELECT v.*, (v.room + %(turn)s) / 5 AS fifth, t.now AS due_by, t.now AS real_due_by,
           0 AS tests, NULL::uuid[] AS test_ids, head.id AS head_id, coalesce(replays.due_at <= t.now, false) AS has_replays,
           (%(live_at)s::timestamptz[])[v.live] AS live_at, (%(live_positions)s::bigint[])[v.live] AS live_position
      FROM t
     CROSS JOIN (SELECT subscription_id, count(*) AS room FROM delivered GROUP BY subscription_id) f
     CROSS JOIN LATERAL (
           SELECT f.subscription_id, f.room, s.ordered AS is_ordered, s.resumed_at, n.resumed_at AS tenant_resumed_at,
                  array_position(%(live_subscriptions)s::uuid[], s.id) AS live,
                  spare.own = 0 AS is_full, spare.of_tenant = 0 AS is_tenant_full,
                  {endpoint_version(t.now)} AS endpoint_version
             FROM (SELECT s.xmin, s.* FROM webhook_subscriptions s WHERE s.id = f.subscription_id OFFSET 0) s
             LEFT JOIN LATERAL (SELECT * FROM webhook_tenants n WHERE n.id = s.tenant OFFSET 0) n ON true
             -- The deliveries that have just ended still count, because this is the statement's snapshot.
            CROSS JOIN LATERAL (
                  SELECT least({max_in_flight_in_force}, CASE WHEN s.ordered THEN 1 END)
                         - (SELECT count(*) FROM webhook_deliveries d
                             WHERE d.worker_id IS NOT NULL AND d.subscription_id = s.id) AS own,
                         n.max_in_flight
                         - (SELECT count(*) FROM webhook_deliveries d
                             WHERE d.worker_id IS NOT NULL AND d.tenant = s.tenant AND n.max_in_flight IS NOT NULL)
                         AS of_tenant
                  OFFSET 0) spare
            WHERE {is_environment_accepted}
              AND {is_active}                                       -- guard: not paused or removed
              AND NOT {is_tenant_paused}                            -- guard: nor is its tenant paused
              AND least(spare.own, spare.of_tenant) = 0             -- guard: at a limit, and over none
              AND coalesce({rate_in_force}, n.rate_limit_per_second) IS NULL   -- guard: no token to take
              AND NOT {has_unfinished_test}                         -- guard: tests go first
              AND (n.max_in_flight IS NULL OR {has_tenant_to_itself})   -- guard: no other has a turn
           OFFSET 0) v
     {lane_and_head_joins}
     WHERE top.lane IS DISTINCT FROM 2                              -- suspects go first
       AND head.awaited_replay IS NULL                              -- guard: no replay has an earlier one
),
picked AS MATERIALIZED (
    SELECT p.place, 0 AS n, 0 AS k, NULL::text AS tenant, l.due_by, l.due_by AS now, l.resumed_at, l.tenant_resumed_at,
           CASE WHEN l.is_full THEN l.due_by END AS waited_at,
           CASE WHEN l.is_ordered THEN 'order' ELSE 'slot' END AS waited_for,
           CASE WHEN l.is_tenant_full THEN l.due_by END AS tenant_waited_at, 'slot' AS tenant_waited_for
      FROM rooms l
     CROSS JOIN unnest(ARRAY(SELECT d.place FROM (SELECT) one {next_delivery_joins})) AS p(place)
     LIMIT (SELECT NULL::int)
),
{lease_ctes}
-- One row for each successor, and one with the positions in the batch of the successes that were written.
SELECT w.numbers, m.*
  FROM (SELECT ARRAY(SELECT n FROM delivered) AS numbers) w
  FULL JOIN (
       SELECT {claimed_columns},
              (SELECT l.endpoint_version FROM rooms l WHERE l.subscription_id = m.subscription_id), p.*
         FROM moved m
         LEFT JOIN LATERAL ({sealed_payload_query} OFFSET 0) p ON true) m ON false;

-- name: has_tenant_to_itself
-- Whether only subscription s waits under its tenant's limit.
-- One that was assigned to its tenant later has deliveries that the limit does not count.
s.tenant_since IS NULL
AND ((SELECT d.subscription_id FROM webhook_deliveries d
       WHERE {is_waiting_tenant_delivery} AND d.tenant >= s.tenant
       ORDER BY d.tenant, d.subscription_id, d.next_attempt_at LIMIT 1) = s.id)
AND ((SELECT d.subscription_id FROM webhook_deliveries d
       WHERE {is_waiting_tenant_delivery} AND d.tenant <= s.tenant
       ORDER BY d.tenant DESC, d.subscription_id DESC, d.next_attempt_at DESC LIMIT 1) = s.id)
