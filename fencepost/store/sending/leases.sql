-- Every claim increments the delivery's fencing token. Every later write is guarded by id, worker_id and that token.
--
-- CONTRIBUTING.md explains the idioms that steer the planner. These keep batches free of deadlocks:
-- - Each row is locked by its own primary-key lookup, with SKIP LOCKED.
--   The planner never flattens a lateral subquery that locks.
-- - The UPDATE then finds the row by ctid, which saves a second lookup. A row that changed after the statement began is
--   skipped, as if it were locked.
--
-- No index mentions the state: a waiting delivery has a due time and no worker, and a leased delivery has a worker.
--
-- A retry schedule ends a fixed time after first_attempt_at,
-- and only requests, retry delays and waiting for a down endpoint count toward that time.
-- So each write moves first_attempt_at forward by any other wait:
-- for a worker, a pause or a limit, or after a failure on our side.

-- name: record_attempt_starts
-- Check and renew each lease, and record its attempt, before the request is sent.
-- "details" holds one JSON value per endpoint for the trail's column detail, with the attempt number 1,
-- which is replaced for later attempts.
-- "endpoints" gives each delivery's index into "details".
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
leased AS MATERIALIZED (
    SELECT l.place, i.token, i.endpoint, (SELECT now FROM t)
      FROM (SELECT unnest(%(ids)s::uuid[]), unnest(%(tokens)s::bigint[]), unnest(%(endpoints)s::bigint[]))
           AS i(id, token, endpoint)
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place FROM webhook_deliveries d
            WHERE d.id = i.id
              AND coalesce(d.worker_id, '') = %(worker_id)s     -- guard: this process
              AND d.fencing_token = i.token                     -- guard: this lease
              AND d.current_state = 'LEASED'                    -- guard: not attempted already
              AND NOT fencepost_is_held(d.event_type, (SELECT webhook_lock_held_types()))   -- guard: not on hold
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
     LIMIT (SELECT NULL::int)
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'ATTEMPTED', attempt_count = d.attempt_count + 1, seq = d.seq + 1,
           lease_expires_at = h.now + %(lease)s,
           first_attempt_at = coalesce(
               coalesce(d.first_attempt_at, CASE WHEN d.next_attempt_at = d.deferred_until THEN d.first_due_at END)
               + greatest(h.now - d.next_attempt_at, '0'), h.now),
           moved_in = pg_current_xact_id(), updated_at = h.now
      FROM leased h
     WHERE d.ctid = h.place
    RETURNING d.id, d.attempt_count, d.first_attempt_at, h.now, h.token, d.seq, h.endpoint
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
    SELECT m.id, m.seq, 'ATTEMPTED', %(worker_id)s, m.token,
           CASE m.attempt_count WHEN 1 THEN (%(details)s::jsonb[])[m.endpoint]
                ELSE (%(details)s::jsonb[])[m.endpoint] || jsonb_build_object('attempt', m.attempt_count) END, m.now
      FROM moved m
)
SELECT m.id, m.attempt_count, m.first_attempt_at, m.now, false AS is_repeat FROM moved m;

-- name: check_skipped_attempt_starts
-- Runs when record_attempt_starts skipped part of a batch.
-- Each lease is either already attempted, or ours but locked or on hold, or lost.
-- A lost lease is recorded as a fenced write and not returned.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
checked AS MATERIALIZED (
    SELECT i.id, i.token, told.is_ours, l.is_locked, l.event_type
      FROM unnest(%(ids)s::uuid[], %(tokens)s::bigint[]) AS i(id, token)
      LEFT JOIN LATERAL (
           SELECT true AS is_locked, d.event_type FROM webhook_deliveries d
            WHERE d.id = i.id AND coalesce(d.worker_id, '') = %(worker_id)s AND d.fencing_token = i.token
              AND d.current_state = 'LEASED'
           OFFSET 0) l ON true
      LEFT JOIN LATERAL (
           SELECT true AS is_ours FROM webhook_delivery_attempts a
            WHERE a.delivery_id = i.id AND a.worker_id = %(worker_id)s
              AND a.fencing_token = i.token AND a.state = 'ATTEMPTED'
            ORDER BY a.delivery_id, a.seq DESC LIMIT 1) told ON true
),
fenced AS (
    INSERT INTO webhook_fenced_writes (delivery_id, worker_id, fencing_token, would_write, noted_at)
    SELECT i.id, %(worker_id)s, i.token, 'ATTEMPTED', t.now
      FROM checked i CROSS JOIN t
     WHERE i.is_ours IS NULL AND i.is_locked IS NULL
    ON CONFLICT ON CONSTRAINT webhook_fenced_writes_once DO NOTHING
)
SELECT i.id, 0, t.now, t.now, i.is_ours IS NOT NULL AS is_repeat, i.is_ours IS NULL AS is_locked,
       {is_type_on_hold(i.event_type)} IS TRUE AS is_on_hold
  FROM checked i CROSS JOIN t
 WHERE i.is_ours OR i.is_locked;

-- name: renew_leases
-- Renews leases, and returns those that were not renewed, including locked ones.
-- Recently taken or renewed leases are skipped,
-- so that the heartbeat does not lock them just as their attempt or outcome is being written.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
i AS MATERIALIZED (SELECT * FROM unnest(%(ids)s::uuid[], %(tokens)s::bigint[]) AS i(id, token)),
leased AS MATERIALIZED (
    SELECT i.id
      FROM (SELECT * FROM i ORDER BY id) i
     CROSS JOIN t
     CROSS JOIN LATERAL (
           SELECT FROM webhook_deliveries d
            WHERE d.id = i.id
              AND coalesce(d.worker_id, '') = %(worker_id)s     -- guard: this process
              AND d.fencing_token = i.token                     -- guard: this lease
              AND d.current_state IN ('LEASED', 'ATTEMPTED')    -- guard: still held
              AND d.lease_expires_at < t.now + 0.9 * %(lease)s::interval
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
),
renewed AS (
    UPDATE webhook_deliveries d SET lease_expires_at = t.now + %(lease)s
      FROM leased h CROSS JOIN t
     WHERE d.id = h.id
    RETURNING d.id, d.fencing_token
)
-- Match the fencing token as well as the id:
-- after a freeze, a worker can hold a stale and a current lease on one delivery.
SELECT i.id, i.token FROM i WHERE NOT EXISTS (SELECT FROM renewed r WHERE r.id = i.id AND r.fencing_token = i.token);

-- name: list_lost_leases
-- Returns the leases that this worker has lost.
-- It takes no lock, so a delivery that another session has locked is not reported as lost.
SELECT i.id, i.token
  FROM unnest(%(ids)s::uuid[], %(tokens)s::bigint[]) AS i(id, token)
  LEFT JOIN webhook_deliveries d ON d.id = i.id
 WHERE (d.worker_id, d.fencing_token) IS DISTINCT FROM (%(worker_id)s::text, i.token);

-- name: find_expired_leases
-- Finds expired leases.
-- A running worker's lease expires if the delivery's row was locked during renewals,
-- or if the worker abandoned the delivery.
-- Only that worker knows which, so other workers leave the lease alone.
-- SKIP LOCKED leaves out the rows that reclaim_expired_leases could not lock either.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
expired AS MATERIALIZED (
    SELECT d.id, d.fencing_token, d.worker_id, d.subscription_id, d.max_attempts, d.expiries
      FROM webhook_deliveries d
     WHERE d.worker_id IS NOT NULL AND d.lease_expires_at <= (SELECT now FROM t)
       AND (d.id, d.fencing_token) NOT IN (SELECT * FROM unnest(%(kept_ids)s::uuid[], %(kept_tokens)s::bigint[]))
       AND (d.worker_id = %(worker_id)s
            OR d.worker_id <> ALL (ARRAY(SELECT w.worker_id FROM webhook_workers w
                                          WHERE {is_worker_renewing_leases})))
       AND d.id NOT IN (SELECT r.id FROM webhook_refused_rows r
                         WHERE r.step = 'reap' AND r.retry_at > (SELECT now FROM t))
     ORDER BY d.subscription_id, d.id                  -- matches the index of leased rows
     LIMIT %(batch)s
       FOR NO KEY UPDATE OF d SKIP LOCKED
)
SELECT e.id, e.fencing_token, e.expiries + 1, earlier.crashes + (e.worker_id <> %(worker_id)s)::int,
       e.max_attempts, s.backoff_base_seconds, s.backoff_cap_seconds, s.retry_preset
  FROM expired e
  LEFT JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = e.subscription_id OFFSET 0) s ON true
  -- Count how many of the delivery's leases since its last outcome expired because their worker crashed.
  -- A later heartbeat or a fenced write proves that a lease's holder did not crash.
 CROSS JOIN LATERAL (
       SELECT count(*) AS crashes
         FROM (SELECT a.worker_id, a.fencing_token, a.created_at FROM webhook_delivery_attempts a
                WHERE a.delivery_id = e.id AND a.state = 'LEASE_EXPIRED'
                ORDER BY a.seq DESC LIMIT e.expiries) a
        WHERE a.worker_id <> %(worker_id)s
          AND (SELECT w.beat_at > a.created_at FROM webhook_workers w WHERE w.worker_id = a.worker_id) IS NOT TRUE
          AND (SELECT true FROM webhook_fenced_writes f
                WHERE f.delivery_id = e.id AND f.worker_id = a.worker_id
                  AND f.fencing_token = a.fencing_token) IS NULL) earlier;

-- name: reclaim_expired_leases
-- Ends expired leases.
-- The interrupted attempt does not count toward max_attempts, and the retry schedule is extended by the lost time.
-- A delivery whose delay is NULL goes to the DLQ.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
expired AS MATERIALIZED (
    SELECT l.*, make_interval(secs => i.delay) AS delay, (SELECT now FROM t),
           CASE WHEN i.delay IS NULL THEN 'crash_loop' END AS reason
      FROM unnest(%(ids)s::uuid[], %(tokens)s::bigint[], %(delays)s::float8[]) AS i(id, token, delay)
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place, d.worker_id AS holder, d.current_state AS from_state FROM webhook_deliveries d
            WHERE d.id = i.id
              AND d.fencing_token = i.token                     -- guard: the lease that was judged
              AND d.lease_expires_at <= (SELECT now FROM t)     -- guard: not renewed since
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
     LIMIT (SELECT NULL::int)
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = CASE WHEN e.reason IS NULL THEN 'RETRIED' ELSE 'DLQ' END,
           worker_id = NULL, lease_expires_at = NULL, seq = d.seq + 2, expiries = d.expiries + 1,
           budget_start = d.budget_start + (e.from_state = 'ATTEMPTED')::int,
           first_attempt_at = d.first_attempt_at + greatest(
               e.now + e.delay - CASE e.from_state WHEN 'LEASED' THEN d.next_attempt_at ELSE d.updated_at END, '0'),
           lane = CASE WHEN d.expiries + 1 >= %(suspect_from)s THEN 2 ELSE d.lane END,
           next_attempt_at = e.now + e.delay,
           dead_at = CASE WHEN e.reason IS NOT NULL THEN e.now END, dead_reason = e.reason,
           discarded_at = CASE WHEN e.reason IS NOT NULL AND fencepost_is_test(d.event_type) THEN e.now END,
           last_error = coalesce(e.reason, 'lease_expired'),
           moved_in = pg_current_xact_id(), updated_at = e.now
      FROM expired e
     WHERE d.ctid = e.place
    RETURNING d.id, d.seq, d.fencing_token, d.current_state, d.next_attempt_at, d.expiries, e.*
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
    SELECT m.id, m.seq - 1, 'LEASE_EXPIRED', m.holder, m.fencing_token,
           jsonb_build_object('from_state', m.from_state, 'expiries', m.expiries), m.now
      FROM moved m
    UNION ALL
    SELECT m.id, m.seq, m.current_state, %(worker_id)s, m.fencing_token,
           CASE WHEN m.reason IS NULL
                THEN jsonb_build_object('delay_ms', round(extract(epoch FROM m.delay) * 1000),
                                        'due_at', m.next_attempt_at,
                                        'reason', 'lease_expired')
                ELSE jsonb_build_object('reason', m.reason) END, m.now
      FROM moved m
)
SELECT m.id, m.current_state, m.from_state, m.holder, m.reason FROM moved m;

-- name: read_server_start_and_now
SELECT pg_postmaster_start_time() AS started_at, fencepost_now() AS now;

-- name: is_any_waiting
-- Far cheaper to start than a claim. The order keeps the plan on the index of waiting deliveries.
SELECT true FROM webhook_deliveries d
 WHERE {is_waiting}
 ORDER BY d.subscription_id, d.lane, d.next_attempt_at LIMIT 1;

-- name: claim_due_deliveries
-- Lease due deliveries.
-- Each subscription without a tenant, and then each tenant, gets a turn, so that no backlog delays the others.
-- The cost depends on how many subscriptions are visited, not on how many deliveries wait.
-- The worker passes its free slots, what it holds for each subscription and tenant, and a cursor. The steps are:
--   1. "visited" finds who has waiting deliveries, by jumping through an index from the cursor.
--   2. "visitable" drops the subscriptions for which this worker may not send now.
--   3. "open" reads what each of the others could start, and how much room it has.
--   4. "flows" and "able" apply the limits that span workers, for subscriptions and for tenants.
--   5. "suspects" and "due" lock the deliveries, and skip those that are locked already.
--   6. "moved", "spent" and "trail" write the leases, take from the rate limits' buckets, and add the LEASED rows.
-- The result also has the next cursor, which limits held deliveries back, and when an idle worker should wake.
-- n numbers the turns, and k the subscriptions within a tenant's turn.
-- "slots" is how many more requests the worker can start.
-- The CTEs visited, able and summary each have a cheaper variant for installations without tenants.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
{refused_cte},
{visit_ctes},
-- Skip paused subscriptions that have no test.
-- A removed subscription's deliveries are claimed regardless of due time, limits and order,
-- since they only go to the DLQ.
-- The webhook_flows row, through which workers share a subscription's limits,
-- is read only if the subscription is ordered or has its own limit.
visitable AS MATERIALIZED (
    SELECT v.*, s.resumed_at, {max_in_flight_in_force} AS max_in_flight, {rate_in_force} AS rate, {is_paused_or_off} AS is_paused,
           s.ordered AND s.removed_at IS NULL AS is_ordered,
           CASE WHEN (s.ordered OR {max_in_flight_in_force} IS NOT NULL OR {rate_in_force} IS NOT NULL)
                     AND s.removed_at IS NULL
                THEN (SELECT f.version FROM webhook_flows f WHERE f.subscription_id = s.id) END AS version,
           CASE WHEN s.removed_at IS NULL THEN t.now ELSE 'infinity' END AS due_by,
           tests.ids AS test_ids, coalesce(cardinality(tests.ids), 0) AS tests, tests.due_at AS test_due_at
      FROM visited v
     CROSS JOIN LATERAL (SELECT * FROM webhook_subscriptions s WHERE s.id = v.subscription_id {force_key_lookup}) s
     CROSS JOIN t
      -- Only the four oldest unfinished tests may start, including those in flight,
      -- so that hanging tests cannot fill a worker.
     CROSS JOIN LATERAL (
           SELECT array_agg(d.id) FILTER (WHERE d.is_waiting AND d.due_at <= t.now) AS ids,
                  min(d.due_at) FILTER (WHERE d.due_at > t.now) AS due_at
             FROM (SELECT d.id, d.next_attempt_at AS due_at,
                          d.worker_id IS NULL AND d.id NOT IN (SELECT id FROM refused) AS is_waiting
                     FROM webhook_deliveries d
                    WHERE d.next_attempt_at IS NOT NULL AND fencepost_is_test(d.event_type)
                      AND d.subscription_id = v.subscription_id
                    ORDER BY d.next_attempt_at, d.id LIMIT 4) d) tests
     WHERE (({can_send_for_subscription({has_test_in_joined_row})}) OR s.removed_at IS NOT NULL)
       AND {is_environment_accepted}
       AND (%(listed_tenants)s::text[] IS NULL
            OR v.tenant = ANY (%(listed_tenants)s::text[])
            OR v.subscription_id = ANY (%(listed_subscriptions)s::uuid[]))
),
-- Find each subscription's next deliveries, and how many more requests this worker may start for it ("room").
-- An ordered subscription can start only its oldest waiting delivery ("head"),
-- and not even that while another is leased, or a running replay has an earlier one to hand over.
-- Tests need no room, and are never the head.
open AS MATERIALIZED (
    SELECT v.*, h.waited_at, h.waited_for, h.live_at, h.live_position,
           CASE WHEN v.due_by = 'infinity' THEN %(slots)s
                WHEN v.is_paused THEN 0
                ELSE least(greatest(0, coalesce(h.share, %(share)s) - coalesce(h.leased, 0)), %(slots)s) END AS room,
           coalesce(live.due_at <= v.due_by, false) AS has_live,
           coalesce(replays.due_at <= v.due_by, false) AS has_replays, head.id AS head_id,
           top.lane AS top_lane, live.due_at AS live_due_at, replays.due_at AS replays_due_at,
           head.due_at AS head_due_at, head.awaited_replay IS NOT NULL AS is_behind_replay
      FROM visitable v
      LEFT JOIN unnest(%(known_subscriptions)s::uuid[], %(known_leased)s::bigint[], %(known_shares)s::bigint[],
                       %(known_waited_at)s::timestamptz[], %(known_waited_for)s::text[],
                       %(known_live_at)s::timestamptz[], %(known_live_positions)s::bigint[])
                AS h(subscription_id, leased, share, waited_at, waited_for, live_at, live_position)
        ON h.subscription_id = v.subscription_id
     CROSS JOIN LATERAL (
           SELECT CASE WHEN v.lane = 0 AND NOT v.is_ordered THEN v.due_at END AS due_at) live
     {lane_and_head_joins}
),
-- Apply each subscription's limits that span workers: rate, concurrency and order.
-- The locked webhook_flows row must have the version in our snapshot.
-- Otherwise another claim has run since, and the in-flight counts are stale.
flows AS MATERIALIZED (
    SELECT o.subscription_id, f.place, o.rate, b.tokens, o.is_ordered, w.awaits_earlier, o.room + o.tests AS room,
           least(least(o.room, CASE WHEN o.is_ordered THEN (NOT w.awaits_earlier)::int END) + o.tests,
                 o.max_in_flight - k.leased,
                 CASE WHEN o.rate IS NOT NULL THEN floor(b.tokens) END)::bigint AS allowance
      FROM open o
     CROSS JOIN t
     CROSS JOIN LATERAL (
           SELECT f.ctid AS place, f.version, f.tokens, f.refilled_at FROM webhook_flows f
            WHERE f.subscription_id = o.subscription_id
              FOR NO KEY UPDATE OF f SKIP LOCKED) f
      -- The rate limit's token bucket holds half a second of tokens (at least two),
      -- so a burst exceeds the rate by at most a twentieth over ten seconds.
     CROSS JOIN LATERAL (
           SELECT CASE WHEN o.rate IS NOT NULL THEN
                       least(greatest(2, o.rate / 2),
                             f.tokens + o.rate * greatest(0, extract(epoch FROM t.now - f.refilled_at))) END
                  AS tokens) b
      LEFT JOIN LATERAL (
           SELECT count(*) AS leased, count(*) FILTER (WHERE NOT fencepost_is_test(d.event_type)) AS leased_in_order
             FROM webhook_deliveries d
            WHERE d.worker_id IS NOT NULL AND d.subscription_id = o.subscription_id
              AND (o.max_in_flight IS NOT NULL OR o.is_ordered)) k ON true
     CROSS JOIN LATERAL (SELECT o.is_ordered AND (k.leased_in_order > 0 OR o.is_behind_replay) AS awaits_earlier) w
     WHERE o.version IS NOT NULL
       AND (o.has_live OR o.has_replays OR o.top_lane = 2 OR o.head_id IS NOT NULL OR o.tests > 0)
       AND f.version = o.version                       -- guard: nobody has taken since
),
-- "real_due_by" is the time by which deliveries other than tests must be due.
-- It keeps them from using what was allowed for a test.
allowed AS (
    SELECT o.*, CASE WHEN o.version IS NULL THEN o.room + o.tests
                     ELSE greatest(0, coalesce(f.allowance, 0)) END AS own_allowance,
           CASE WHEN o.room = 0 OR f.awaits_earlier THEN '-infinity' ELSE o.due_by END AS real_due_by
      FROM open o
      LEFT JOIN flows f ON f.subscription_id = o.subscription_id
),
{allowance_ctes},
-- A suspect delivery may crash its worker, so a worker leases only one group of suspects at a time.
-- The group's size halves with each further lease expiry, to isolate the culprit.
suspects AS MATERIALIZED (
    SELECT place, subscription_id, n, k, tenant, due_by, resumed_at, waited_at, waited_for
      FROM (SELECT *, row_number() OVER so_far AS place_in_group, max(expiries) OVER so_far AS max_expiries
              FROM (SELECT d.*, o.subscription_id, o.n, o.k, o.tenant, o.due_by, o.resumed_at, o.waited_at, o.waited_for
                      FROM able o
                     CROSS JOIN LATERAL (
                           SELECT d.ctid AS place, d.expiries
                             FROM webhook_deliveries d
                            WHERE {is_waiting}
                              AND d.subscription_id = o.subscription_id
                              AND d.lane = 2 AND d.next_attempt_at <= o.due_by
                              AND CASE WHEN fencepost_is_test(d.event_type) THEN d.id = ANY (o.test_ids)
                                       ELSE d.next_attempt_at <= o.real_due_by
                                            AND (NOT o.is_ordered OR d.id = o.head_id) END
                              AND o.top_lane = 2 AND d.id NOT IN (SELECT id FROM refused)
                            ORDER BY d.next_attempt_at
                            LIMIT least(%(suspects)s, o.allowance)
                              FOR NO KEY UPDATE OF d SKIP LOCKED) d
                     LIMIT least(%(suspects)s, %(slots)s)) x
            WINDOW so_far AS (ROWS UNBOUNDED PRECEDING)) x
     WHERE place_in_group <= ceil(%(suspects)s / 2 ^ least(30, greatest(0, max_expiries - %(suspect_from)s)))
),
-- Of the requests that a subscription may start, reserve a fifth for replays, retries and backlog,
-- and give the rest to newly published deliveries.
-- If it may start fewer than five, that fifth is an average over several claims.
-- What new deliveries leave unused goes to the older ones too.
rooms AS MATERIALIZED (
    SELECT o.n, o.k, o.tenant, o.subscription_id, o.resumed_at, o.due_by, o.waited_at, o.waited_for, o.has_replays,
           o.head_id, o.live_at, o.live_position, o.real_due_by, o.tests, o.test_ids, o.is_ordered,
           o.allowance - (SELECT count(*) FROM suspects x WHERE x.subscription_id = o.subscription_id) AS room
      FROM able o
     WHERE o.allowance > 0 AND (o.has_live OR o.has_replays OR o.head_id IS NOT NULL OR o.tests > 0)
),
-- Lock the due deliveries.
-- Ordered subscriptions without a tenant come last, and get what is left of the worker's capacity.
due AS (
    SELECT d.place, l.subscription_id, l.n, l.k, l.tenant, l.due_by, l.resumed_at, l.waited_at, l.waited_for
      FROM (SELECT *, (room + %(turn)s) / 5 AS fifth FROM rooms ORDER BY head_id IS NOT NULL AND tenant IS NULL, n, k) l
     {next_delivery_joins}
     LIMIT %(slots)s - (SELECT count(*) FROM suspects)
),
-- Pass the locked deliveries through an array,
-- which the planner estimates at ten rows, so that the UPDATE never scans the table.
-- The planner's estimate for "due" itself grows with the backlog.
picked AS MATERIALIZED (
    SELECT p.*, (SELECT array_agg(resumed_at) FROM tenants)[v.n] AS tenant_resumed_at,
           (SELECT array_agg(waited_at) FROM tenants)[v.n] AS tenant_waited_at,
           (SELECT array_agg(waited_for) FROM tenants)[v.n] AS tenant_waited_for, (SELECT now FROM t)
      FROM unnest(ARRAY(SELECT ROW(x.*) FROM (SELECT * FROM due UNION ALL SELECT * FROM suspects) x))
           AS p(place tid, subscription_id uuid, n int, k int, tenant text, due_by timestamptz, resumed_at timestamptz,
                waited_at timestamptz, waited_for text)
      -- Look the tenant up in an array, because a join would read all tenants for each row.
     CROSS JOIN array_position((SELECT array_agg(tenant) FROM tenants), p.tenant) AS v(n)
     LIMIT (SELECT NULL::int)
),
{lease_ctes},
-- Only a hash or a merge can make a full join, so it never compares each subscription with every other.
flows_left AS MATERIALIZED (
    SELECT w.*, coalesce(m.n, 0) AS taken, w.tokens - coalesce(m.n, 0) AS tokens_left
      FROM flows w
      FULL JOIN (SELECT subscription_id, count(*) AS n FROM moved GROUP BY subscription_id) m
        ON m.subscription_id = w.subscription_id
),
spent AS (
    UPDATE webhook_flows f
       SET version = f.version + 1, tokens = coalesce(w.tokens_left, f.tokens), refilled_at = (SELECT now FROM t)
      FROM flows_left w
     WHERE f.ctid = w.place AND w.taken > 0
),
-- The subscriptions that a limit may be holding back, which limit it is, and the time until the next rate-limit token.
kept_back AS (
    SELECT array_agg(w.subscription_id) AS subscriptions,
           array_agg(CASE WHEN w.tokens_left < 1 THEN 'rate' WHEN w.is_ordered THEN 'order' ELSE 'slot' END) AS reasons,
           min(CASE WHEN w.tokens_left < 1 THEN (1 - w.tokens_left) / w.rate END) AS ready_in
      FROM flows_left w
     WHERE (w.allowance <= w.taken AND w.allowance < w.room) OR (w.is_ordered AND w.taken = 0)
),
{summary_ctes},
coming AS (
    SELECT extract(epoch FROM least(min(o.live_due_at) FILTER (WHERE o.live_due_at > t.now),
                                    min(o.replays_due_at) FILTER (WHERE o.replays_due_at > t.now),
                                    min(o.head_due_at) FILTER (WHERE o.head_due_at > t.now),
                                    min(o.test_due_at)) - min(t.now))::float8 AS due_in
      FROM open o CROSS JOIN t
)
-- Return one row for each leased delivery, and one row for the summary.
SELECT {claimed_columns}, s.*
  FROM moved m
  FULL JOIN (
       SELECT v.*, t.now, k.subscriptions, k.reasons, k.ready_in, least(c.due_in, v.tenant_due_in) AS due_in,
              CASE WHEN (SELECT count(*) FROM picked) > (SELECT count(*) FROM moved)
                   THEN ARRAY(SELECT subscription_id FROM picked) END AS may_be_on_hold,
              -- If "only", the ids that may be leased, is empty, this is a dry run:
              -- this column lists what would have been leased.
              CASE WHEN cardinality(%(only)s::uuid[]) = 0 THEN ARRAY(
                   SELECT ARRAY[d.id, p.subscription_id] FROM picked p
                     JOIN webhook_deliveries d ON d.ctid = p.place) END AS picked
         FROM t CROSS JOIN summary v CROSS JOIN kept_back k CROSS JOIN coming c) s ON false;

-- name: refused_cte
-- This fragment and the next four are shared with successors.sql.
refused AS MATERIALIZED (
    SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'claim' AND r.retry_at > (SELECT now FROM t)
)

-- name: lane_and_head_joins
-- Finds the highest lane of subscription v, its next replayed delivery and its head, even if they are not due yet:
-- an idle worker sleeps until they are.
-- ORDER BY with LIMIT keeps the plan stable,
-- whereas EXISTS can hash the whole index and an unordered LIMIT can scan the table.
LEFT JOIN LATERAL (
     SELECT d.lane FROM webhook_deliveries d
      WHERE {is_waiting} AND d.subscription_id = v.subscription_id
        AND d.lane >= 1    -- only the replayed (1) and suspect (2) lanes: do not scan the live lane (0)
      ORDER BY d.lane DESC, d.next_attempt_at DESC LIMIT 1) top ON true
LEFT JOIN LATERAL (
     SELECT d.next_attempt_at AS due_at FROM webhook_deliveries d
      WHERE {is_waiting} AND d.subscription_id = v.subscription_id
        AND d.lane = 1 AND NOT v.is_ordered AND top.lane >= 1 AND d.id NOT IN (SELECT id FROM refused)
      ORDER BY d.next_attempt_at LIMIT 1) replays ON true
LEFT JOIN LATERAL (
     SELECT d.id, d.next_attempt_at AS due_at, {awaited_replay(d)} AS awaited_replay
       FROM webhook_deliveries d
      WHERE d.is_ordered AND d.next_attempt_at IS NOT NULL
        AND num_nulls(d.worker_id) <> 0    -- not leased, in words that match no index and seem to exclude little
        AND d.subscription_id = v.subscription_id AND v.is_ordered AND NOT fencepost_is_test(d.event_type)
      ORDER BY d.subscription_id, d.position, d.id LIMIT 1) head ON true

-- name: next_delivery_joins
-- Locks the deliveries d that subscription l starts next. The CTE "rooms" has the columns of l.
-- After tests, take newly published deliveries, which may overtake their subscription's backlog.
-- Start where find_first_live_positions saw the first of them.
CROSS JOIN LATERAL (
      SELECT ARRAY(
             SELECT d.ctid AS place FROM webhook_deliveries d
              WHERE {is_waiting} AND d.subscription_id = l.subscription_id
                AND d.lane = 0 AND NOT l.is_ordered AND l.live_at IS NOT NULL
                AND d.next_attempt_at BETWEEN l.live_at AND l.real_due_by AND NOT fencepost_is_test(d.event_type)
                -- The tests of state and position share one CASE, so that statistics on
                -- current_state cannot make a sort look cheaper than reading the index in order.
                AND CASE WHEN d.current_state = 'ENCRYPTED'
                         THEN d.next_attempt_at > l.live_at OR coalesce(d.position, 0) >= l.live_position END
                AND d.id NOT IN (SELECT id FROM refused)
              ORDER BY d.next_attempt_at
              LIMIT l.room - l.fifth
                FOR NO KEY UPDATE OF d SKIP LOCKED) AS places
      OFFSET 0) ahead
CROSS JOIN LATERAL (
      -- If an ordered subscription's oldest delivery is locked or set aside after an error,
      -- no later delivery overtakes it.
      SELECT d.place
        FROM (SELECT d.ctid AS place FROM webhook_deliveries d
               WHERE (l.tests > 0 OR l.head_id IS NOT NULL)
                 AND d.id = ANY (CASE WHEN l.room > l.tests THEN l.test_ids || l.head_id ELSE l.test_ids END)
                 AND d.current_state IN ('ENCRYPTED', 'RETRIED') AND d.lane <> 2
                 AND d.id NOT IN (SELECT id FROM refused)
                 AND d.next_attempt_at <= CASE WHEN d.id = l.head_id THEN l.real_due_by ELSE l.due_by END
                 FOR NO KEY UPDATE OF d SKIP LOCKED) d
      UNION ALL
      SELECT unnest(ahead.places)
      UNION ALL
      SELECT d.place
        FROM (VALUES (0, l.room - cardinality(ahead.places) - CASE WHEN l.has_replays THEN l.fifth ELSE 0 END),
                     (1, CASE WHEN l.has_replays THEN l.room ELSE 0 END)) AS part(lane, room)
       CROSS JOIN LATERAL (
             SELECT d.ctid AS place FROM webhook_deliveries d
              WHERE {is_waiting} AND d.subscription_id = l.subscription_id
                AND d.lane = part.lane AND d.next_attempt_at <= l.real_due_by
                AND NOT fencepost_is_test(d.event_type)
                AND d.ctid <> ALL (ahead.places) AND d.id NOT IN (SELECT id FROM refused)
              ORDER BY d.next_attempt_at
              LIMIT part.room
                FOR NO KEY UPDATE OF d SKIP LOCKED) d
       WHERE NOT l.is_ordered
      LIMIT l.room) d

-- name: lease_ctes
-- Leases the deliveries of "picked", and adds their trail rows.
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'LEASED', worker_id = %(worker_id)s,
           fencing_token = d.fencing_token + 1,       -- every lease has its own token
           lease_expires_at = p.now + %(lease)s, seq = d.seq + 1,
           moved_in = pg_current_xact_id(), updated_at = p.now
      FROM picked p
     WHERE d.ctid = p.place AND coalesce(d.id = ANY ((SELECT %(only)s::uuid[])::uuid[]), true)
       AND (NOT {is_type_on_hold(d.event_type)} OR p.due_by = 'infinity')
    RETURNING d.id, d.event_id, d.event_type, d.subscription_id, d.fencing_token,
              d.seq, d.attempt_count, d.budget_start,
              d.max_attempts, d.first_attempt_at, d.lane, d.expiries, p.n, p.k, p.tenant, p.due_by, p.now,
              d.lane = 0
              AND d.next_attempt_at <= greatest(p.resumed_at, p.tenant_resumed_at, p.now - %(late)s) AS is_late,
              d.next_attempt_at = d.deferred_until AS was_deferred,
              CASE WHEN p.tenant_resumed_at >= greatest(d.next_attempt_at, p.resumed_at) THEN 'paused'
                   WHEN p.resumed_at >= d.next_attempt_at OR d.next_attempt_at = d.deferred_until THEN NULL
                   WHEN p.tenant_waited_at >= greatest(d.next_attempt_at, p.waited_at) THEN p.tenant_waited_for
              END AS tenant_waited_for,
              CASE WHEN p.resumed_at >= d.next_attempt_at AND NOT fencepost_is_test(d.event_type) THEN 'paused'
                   WHEN d.next_attempt_at = d.deferred_until THEN d.deferred_for
                   -- A short rest defers nothing.
                   WHEN d.next_attempt_at < p.now - interval '0.5 seconds' AND NOT fencepost_is_test(d.event_type)
                        AND (SELECT i.rests_until FROM webhook_incidents i
                              WHERE i.subscription_id = d.subscription_id AND i.closed_at IS NULL) >= d.next_attempt_at
                   THEN 'endpoint'
                   WHEN p.waited_at >= d.next_attempt_at AND p.waited_for = 'order' AND fencepost_is_test(d.event_type)
                   THEN 'slot'
                   WHEN p.waited_at >= d.next_attempt_at THEN p.waited_for
                   WHEN %(slots_full_at)s >= d.next_attempt_at THEN 'slot'
                   ELSE 'worker' END AS waited_for
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
    SELECT m.id, m.seq, 'LEASED', %(worker_id)s, m.fencing_token,
           CASE WHEN m.tenant_waited_for IS NOT NULL
                THEN jsonb_build_object('lease_seconds', extract(epoch FROM %(lease)s),
                                        'waited_for', m.tenant_waited_for,
                                        'tenant_wait', true)
                -- Build the JSON once per wait reason instead of once per delivery.
                ELSE (SELECT jsonb_object_agg(why, jsonb_build_object('lease_seconds', extract(epoch FROM %(lease)s),
                                                                      'waited_for', why))
                        FROM (SELECT DISTINCT waited_for FROM moved) AS w(why)) -> m.waited_for END, m.now
      FROM moved m
)

-- name: claimed_columns
m.id, m.fencing_token, m.n, m.is_late, m.event_id, m.event_type, m.subscription_id,
m.attempt_count, m.budget_start,
m.max_attempts, m.first_attempt_at, m.lane = 2 AS is_suspect, m.tenant,
m.expiries, m.waited_for = 'endpoint' AND m.was_deferred IS TRUE

-- name: can_send_for_subscription(has_test)
-- Whether a subscription may be sent to: it is active or has a test.
(s.state = 'active' OR {has_test})

-- name: has_test_in_joined_row
num_nonnulls(tests.ids, tests.due_at) > 0

-- name: next_shortlist_entry(listed, after)
-- The entry of a sorted shortlist that follows a subscription or tenant. Without a shortlist, none is skipped.
CASE WHEN {listed} IS NULL THEN {after} ELSE ({listed})[width_bucket({after}, {listed}) + 1] END

-- name: first_subscription
{next_shortlist_entry(%(listed_subscriptions)s::uuid[], %(cursor)s::uuid)}

-- name: next_subscription
{next_shortlist_entry(%(listed_subscriptions)s::uuid[], v.subscription_id)}

-- name: next_tenant
{next_shortlist_entry(%(listed_tenants)s::text[], v.tenant)}

-- name: visit_ctes_without_tenants
-- Finds the subscriptions with waiting deliveries.
-- If any tenant exists it returns no rows, and leases.py runs the variant with tenants.
visited AS (
    (SELECT 1 AS n, 0 AS k, NULL::text AS tenant, d.subscription_id, d.lane, d.next_attempt_at AS due_at
       FROM webhook_deliveries d
      WHERE {is_waiting} AND d.subscription_id > %(cursor)s
        AND d.subscription_id >= {first_subscription}
        AND NOT EXISTS (SELECT FROM webhook_tenants)
      ORDER BY d.subscription_id, d.lane, d.next_attempt_at
      LIMIT 1)
    UNION ALL
    SELECT v.n + 1, v.k, v.tenant, following.*
      FROM visited v
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.lane, d.next_attempt_at AS due_at
             FROM webhook_deliveries d
            WHERE {is_waiting} AND d.subscription_id > v.subscription_id
              AND d.subscription_id >= {next_subscription}
            ORDER BY d.subscription_id, d.lane, d.next_attempt_at
            LIMIT 1) following
     WHERE v.n < %(visits)s
),
tenants (tenant, resumed_at, waited_at, waited_for) AS (SELECT '', now, now, '' FROM t WHERE false)

-- name: allowance_ctes_without_tenants
able AS MATERIALIZED (SELECT *, own_allowance AS allowance FROM allowed)

-- name: summary_ctes_without_tenants
summary AS (
    SELECT count(*) AS visited, (array_agg(subscription_id ORDER BY n DESC))[1] AS last, NULL::float8 AS tenant_due_in,
           EXISTS (SELECT FROM webhook_tenants) AS has_tenants
      FROM visited
)

-- name: tenant_due_index_condition
-- Matches a tenant's waiting deliveries, written so that only the index webhook_deliveries_next_of_tenant can serve it.
coalesce(d.tenant, '') = v.tenant AND coalesce(d.tenant, '') <> '' AND coalesce(d.worker_id, '') = ''

-- name: visit_ctes_with_tenants
-- Step through the subscriptions that have waiting deliveries, in id order.
-- Those that belong to a tenant are marked is_owned,
-- and are handled with that tenant's other subscriptions in "circled" instead.
walked AS (
    SELECT %(cursor)s::uuid AS subscription_id, 0::smallint AS lane, NULL::timestamptz AS due_at,
           false AS is_owned, 0 AS n
    UNION ALL
    SELECT f.subscription_id, f.lane, f.due_at, owned.subscription_id IS NOT NULL, v.n + 1
      FROM walked v
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.lane, d.next_attempt_at AS due_at
             FROM webhook_deliveries d
            WHERE {is_waiting} AND d.subscription_id > v.subscription_id
              AND d.subscription_id >= {next_subscription}
              AND d.subscription_id >= CASE WHEN NOT v.is_owned THEN v.subscription_id ELSE (
                  SELECT s.id FROM webhook_subscriptions s
                   WHERE (coalesce(s.tenant, '*') = '*' OR s.tenant_since IS NOT NULL) AND s.id > v.subscription_id
                   ORDER BY s.id LIMIT 1) END
            ORDER BY d.subscription_id, d.lane, d.next_attempt_at
            LIMIT 1) f
      LEFT JOIN LATERAL (
           SELECT d.subscription_id FROM webhook_deliveries d
            WHERE {is_waiting_tenant_delivery}
              AND (d.tenant, d.subscription_id)
                  >= ((SELECT s.tenant FROM webhook_subscriptions s WHERE s.id = f.subscription_id), f.subscription_id)
            ORDER BY d.tenant, d.subscription_id, d.next_attempt_at
            LIMIT 1) owned ON owned.subscription_id = f.subscription_id
     WHERE v.n <= %(visits)s + v.is_owned::int    -- read one subscription past the limit, to learn whether any are left
),
walked_tenants AS (
    SELECT %(tenant_cursor)s::text COLLATE "C" AS tenant, NULL::uuid AS first_id,
           NULL::timestamptz AS first_due_at, max(n) AS n
      FROM walked WHERE n <= %(visits)s
    UNION ALL
    SELECT f.*, v.n + 1
      FROM walked_tenants v
     CROSS JOIN LATERAL (
           SELECT d.tenant, d.subscription_id, d.next_attempt_at FROM webhook_deliveries d
            WHERE {is_waiting_tenant_delivery} AND d.tenant > v.tenant AND d.tenant >= {next_tenant}
            ORDER BY d.tenant, d.subscription_id, d.next_attempt_at
            LIMIT 1) f
     WHERE v.n < %(visits)s
),
-- "allowance" is how many deliveries a tenant's limits still permit, or NULL without limits.
-- A removed tenant has no pause or limits.
tenants AS MATERIALIZED (
    SELECT v.*, f.version, f.served, s.resumed_at, s.rate, b.tokens, a.allowance,
           (%(tenant_waited_at)s::timestamptz[])[known.n] AS waited_at,
           (%(tenant_waited_for)s::text[])[known.n] AS waited_for,
           least(coalesce((%(tenant_rooms)s::bigint[])[known.n], %(tenant_room)s), a.allowance) AS room
      FROM walked_tenants v
     CROSS JOIN t
     CROSS JOIN LATERAL (SELECT * FROM webhook_tenant_flows f WHERE f.tenant = v.tenant OFFSET 0) f
      LEFT JOIN LATERAL (
           SELECT s.paused_reason, s.resumed_at, s.max_in_flight, s.rate_limit_per_second AS rate FROM webhook_tenants s
            WHERE s.id = v.tenant AND s.removed_at IS NULL OFFSET 0) s ON true
     CROSS JOIN LATERAL (
           SELECT CASE WHEN s.rate IS NOT NULL THEN
                       least(greatest(2, s.rate / 2),
                             f.tokens + s.rate * greatest(0, extract(epoch FROM t.now - f.refilled_at))) END
                  AS tokens) b
     CROSS JOIN LATERAL (
           SELECT least(s.max_in_flight - count(*), floor(b.tokens)) AS allowance FROM webhook_deliveries d
            WHERE d.worker_id IS NOT NULL AND d.tenant = v.tenant AND s.max_in_flight IS NOT NULL) a
      -- Without statistics, a join would compare each tenant with every other.
     CROSS JOIN array_position(%(known_tenants)s::text[], v.tenant) AS known(n)
     WHERE v.first_id IS NOT NULL AND s.paused_reason IS NULL
),
-- Go round-robin through each tenant's subscriptions.
-- Stop after a full circle, after "depth" subscriptions with something due, or after "skips" with nothing due.
-- A tenant that may start no more requests is skipped, so its many subscriptions cost nothing.
circled AS (
    SELECT tenant, n, first_id, first_due_at, served AS subscription_id, NULL::uuid AS start_id,
           NULL::timestamptz AS due_at, false AS is_due, 0 AS k, 0 AS skipped
      FROM tenants WHERE room > 0
    UNION ALL
    SELECT v.tenant, v.n, v.first_id, v.first_due_at, s.id, coalesce(v.start_id, s.id),
           s.due_at, s.is_due, v.k + s.is_due::int,
           v.skipped + (NOT s.is_due)::int
      FROM circled v
      LEFT JOIN LATERAL (
           SELECT d.tenant, d.subscription_id, d.next_attempt_at AS due_at FROM webhook_deliveries d
            WHERE {is_waiting_tenant_delivery}
              AND (d.tenant, d.subscription_id) > (v.tenant, v.subscription_id) AND v.subscription_id IS NOT NULL
            ORDER BY d.tenant, d.subscription_id, d.next_attempt_at
            LIMIT 1) f ON f.tenant = v.tenant
      -- If a subscription was assigned to its tenant after its creation (tenant_since),
      -- its older deliveries are missing from the index by tenant and may be due earlier.
      -- So such a subscription always counts as due.
     CROSS JOIN LATERAL (
           SELECT s.id, coalesce(f.due_at, v.first_due_at) AS due_at,
                  s.removed_at IS NOT NULL OR {can_send_for_subscription({has_unfinished_test})}
                  AND (coalesce(f.due_at, v.first_due_at) <= (SELECT now FROM t)
                       OR s.tenant_since IS NOT NULL) AS is_due
             FROM webhook_subscriptions s WHERE s.id = coalesce(f.subscription_id, v.first_id) OFFSET 0) s
     WHERE v.k < %(depth)s AND v.skipped < %(skips)s AND s.id IS DISTINCT FROM v.start_id
),
-- The tenants for which "circled" gave up, after too many subscriptions with nothing due. The next claim resumes at the
-- subscription where this one stopped, so every subscription is still reached.
stopped AS MATERIALIZED (
    SELECT v.tenant, v.n, v.k, v.subscription_id,
           (SELECT d.next_attempt_at FROM webhook_deliveries d
             WHERE {tenant_due_index_condition} AND d.next_attempt_at > (SELECT now FROM t)
             ORDER BY d.next_attempt_at LIMIT 1) AS next_due_at
      FROM circled v WHERE v.skipped = %(skips)s
),
-- The subscriptions with something due.
-- If "circled" gave up on a tenant, add the subscriptions of the tenant's oldest
-- and newest due deliveries, in an order that changes from claim to claim.
found AS (
    SELECT n, k, tenant, subscription_id FROM circled WHERE is_due
    UNION ALL
    SELECT v.n, v.k + e.k::int, v.tenant, e.subscription_id
      FROM stopped v
     CROSS JOIN LATERAL (
           SELECT e.subscription_id,
                  row_number() OVER (ORDER BY uuid_hash_extended(
                      e.subscription_id, (SELECT f.version FROM tenants f WHERE f.tenant = v.tenant))) AS k
             FROM ((SELECT d.subscription_id FROM webhook_deliveries d
                     WHERE {tenant_due_index_condition} AND d.next_attempt_at <= (SELECT now FROM t)
                     ORDER BY d.next_attempt_at LIMIT %(skips)s)
                   UNION
                   (SELECT d.subscription_id FROM webhook_deliveries d
                     WHERE {tenant_due_index_condition} AND d.next_attempt_at <= (SELECT now FROM t)
                     ORDER BY d.next_attempt_at DESC LIMIT %(skips)s)) e
            WHERE e.subscription_id NOT IN (SELECT c.subscription_id FROM circled c WHERE c.is_due)) e
),
visited AS (
    SELECT n, 0 AS k, NULL AS tenant, subscription_id, lane, due_at
      FROM walked v
     WHERE n BETWEEN 1 AND %(visits)s AND NOT is_owned
       -- A tenant's pause also stops the deliveries
       -- that were created before the subscription was assigned to that tenant.
       AND (SELECT (SELECT p.paused_reason FROM webhook_tenants p WHERE p.id = s.tenant AND p.removed_at IS NULL)
              FROM webhook_subscriptions s WHERE s.id = v.subscription_id) IS NULL
    UNION ALL
    SELECT v.n, v.k, v.tenant, v.subscription_id, d.lane, d.next_attempt_at
      FROM found v
     CROSS JOIN LATERAL (
           SELECT d.lane, d.next_attempt_at FROM webhook_deliveries d
            WHERE {is_waiting} AND d.subscription_id = v.subscription_id
            ORDER BY d.lane, d.next_attempt_at LIMIT 1) d
)

-- name: allowance_ctes_with_tenants
-- "wanted" is how many deliveries a subscription could start if nothing limited its tenant.
wanting AS MATERIALIZED (
    SELECT o.*,
           CASE WHEN o.is_ordered
                THEN least(o.own_allowance,
                           o.tests + ((o.head_due_at <= o.real_due_by
                                       AND o.head_id NOT IN (SELECT id FROM refused)) IS TRUE)::int)
                ELSE (SELECT least(o.own_allowance, o.tests + count(*))
                        FROM (VALUES (0, o.has_live), (1, o.has_replays), (2, o.top_lane = 2 AND %(suspects)s > 0))
                             AS l(lane, is_open)
                       CROSS JOIN LATERAL (
                             SELECT FROM webhook_deliveries d
                              WHERE {is_waiting}
                                AND d.subscription_id = o.subscription_id
                                AND d.lane = l.lane AND d.next_attempt_at <= o.real_due_by
                                AND d.id NOT IN (SELECT id FROM refused)
                                AND NOT fencepost_is_test(d.event_type)
                              ORDER BY d.next_attempt_at LIMIT o.own_allowance) d
                       WHERE l.is_open) END AS wanted
      FROM allowed o
),
-- Lock the tenant's webhook_tenant_flows row,
-- to count this claim against its limits or to record which of its subscriptions the claim got to.
-- The worker's free capacity is divided by one more than the number of tenants with work (by at most eight),
-- so that some remains for a tenant whose work comes later.
turns AS MATERIALIZED (
    SELECT v.tenant, f.version IS NOT NULL AS is_locked,
           CASE WHEN v.allowance IS NOT NULL AND f.version IS NULL THEN 0
                ELSE least(v.room, ceil(%(free)s::float8 / least(8, 1 + count(*) FILTER (WHERE o.wanted > 0) OVER ())))
           END::bigint AS room, o.found, o.wanted
      FROM (SELECT tenant, count(*) FILTER (WHERE NOT is_stopped) AS found,
                   sum(wanted) AS wanted, bool_or(is_stopped) AS is_stopped
              FROM (SELECT tenant, wanted, false FROM wanting UNION ALL SELECT tenant, 0, true FROM stopped)
                   AS o(tenant, wanted, is_stopped)
             GROUP BY tenant) o
      JOIN tenants v ON v.tenant = o.tenant
      LEFT JOIN LATERAL (
           SELECT f.version FROM webhook_tenant_flows f
            WHERE f.tenant = v.tenant
              AND (o.is_stopped OR o.found >= %(depth)s OR o.wanted > 0 AND (o.found > 1 OR v.allowance IS NOT NULL))
              AND f.version = v.version                -- guard: nobody has taken from the tenant since
              FOR NO KEY UPDATE OF f SKIP LOCKED) f ON true
),
-- A tenant's subscriptions share the number of requests that it may start:
-- each gets what those before it in this claim have left.
able AS MATERIALIZED (
    SELECT o.*,
           greatest(0, least(o.own_allowance, coalesce(u.room, %(common_room)s::bigint) + o.wanted
                                              - sum(o.wanted) OVER (PARTITION BY o.tenant ORDER BY o.n, o.k)))::bigint
           AS allowance
      FROM wanting o
      LEFT JOIN turns u ON u.tenant = o.tenant
)

-- name: summary_ctes_with_tenants
-- Work out what is left of each tenant's limits.
-- A delivery that is claimed only to go to the DLQ costs no rate-limit token.
tenants_taken AS MATERIALIZED (
    SELECT tenant, count(*) AS taken, count(*) FILTER (WHERE isfinite(due_by)) AS sent,
           (array_agg(subscription_id ORDER BY k DESC))[1] AS served, max(k) AS served_k
      FROM moved WHERE tenant IS NOT NULL GROUP BY tenant
),
tenants_left AS MATERIALIZED (
    SELECT v.tenant, v.rate, v.tokens - coalesce(m.sent, 0) AS tokens,
           v.allowance - coalesce(m.taken, 0) AS allowance, m.served, m.served_k
      FROM tenants v
      FULL JOIN tenants_taken m ON m.tenant = v.tenant    -- as in flows_left
),
-- Store each tenant's rate-limit tokens, and the subscription after which the next claim resumes ("served").
-- That also advances if nothing was leased for the tenant although the worker had capacity,
-- to get past the subscriptions that could not send.
tenants_spent AS (
    UPDATE webhook_tenant_flows f
       SET version = f.version + 1, tokens = coalesce(l.tokens, f.tokens), refilled_at = (SELECT now FROM t),
           served = coalesce(
               (SELECT s.subscription_id FROM stopped s WHERE s.tenant = l.tenant AND (l.served_k <= s.k) IS NOT TRUE),
               l.served,
               (SELECT o.subscription_id FROM able o WHERE o.tenant = l.tenant
                 ORDER BY least(o.wanted, o.allowance) > 0 DESC, o.k DESC LIMIT 1))
      FROM tenants_left l
     WHERE f.tenant = l.tenant AND f.tenant = ANY (ARRAY(SELECT tenant FROM turns WHERE is_locked))
       AND (l.served IS NOT NULL OR %(only)s::uuid[] IS NULL AND (SELECT count(*) FROM picked) < %(slots)s)
),
summary AS MATERIALIZED (
    SELECT (SELECT max(n) FROM walked_tenants) AS visited,
           (SELECT bool_and(n <= %(visits)s + is_owned::int) FROM walked) AS is_walk_over,
           (SELECT subscription_id FROM walked
             WHERE n <= %(visits)s AND (n = %(visits)s OR NOT is_owned) ORDER BY n DESC LIMIT 1) AS last,
           (SELECT max(tenant) FROM walked_tenants) AS last_tenant, (SELECT max(tenant) FROM picked) AS picked_tenant,
           array_agg(tenant) AS tenants, array_agg(CASE WHEN tokens < 1 THEN 'rate' ELSE 'slot' END) AS tenant_reasons,
           least(min((1 - tokens) / rate) FILTER (WHERE tokens < 1),
                 (SELECT extract(epoch FROM min(due_at - now)) FROM circled, t WHERE due_at > now),
                 (SELECT extract(epoch FROM min(next_due_at - now)) FROM stopped, t)) AS tenant_due_in,
           ARRAY(SELECT tenant FROM turns WHERE found >= %(depth)s OR wanted > 0) AS may_have_more, true AS has_tenants
      FROM tenants_left WHERE allowance <= 0
)

-- name: find_first_live_positions
-- For each subscription with overdue deliveries, returns the first delivery that may overtake them ("live"),
-- or else where to continue the search.
-- Such a delivery was never claimed, and its event was published after the subscription
-- and its tenant were last resumed and after the worker began to claim.
-- Nothing is written, however large the backlog.
WITH t AS MATERIALIZED (SELECT fencepost_now() AS now)
SELECT s.id, coalesce(live.due_at, greatest(b.start, searched.until)) AS due_at, live.position
  FROM unnest(%(subscriptions)s::uuid[], %(starts)s::timestamptz[]) AS i(id, start)
  JOIN webhook_subscriptions s ON s.id = i.id AND s.state = 'active' AND NOT s.ordered
 CROSS JOIN t
 CROSS JOIN LATERAL (
       SELECT greatest(s.resumed_at, max(n.resumed_at)) AS resumed_at FROM webhook_tenants n WHERE n.id = s.tenant
       HAVING count(n.paused_reason) = 0) r
 CROSS JOIN LATERAL (
       SELECT greatest(r.resumed_at, %(since)s) AS since, greatest(r.resumed_at, %(since)s, i.start) AS start) b
 CROSS JOIN LATERAL (
       SELECT FROM webhook_deliveries d
        WHERE {is_waiting} AND d.subscription_id = s.id
          AND d.lane = 0 AND d.next_attempt_at <= greatest(r.resumed_at, t.now - %(late)s)
        ORDER BY d.next_attempt_at LIMIT 1) overdue
  LEFT JOIN LATERAL (
       SELECT d.next_attempt_at AS due_at, coalesce(d.position, 0) AS position
         -- Sort first, so that the search ends at the first match instead of looking up every event.
         FROM (SELECT *
                 FROM (SELECT d.next_attempt_at, d.position, d.current_state, d.event_id FROM webhook_deliveries d
                        WHERE {is_waiting} AND d.subscription_id = s.id
                          AND d.lane = 0 AND d.next_attempt_at BETWEEN b.start AND t.now
                        ORDER BY d.next_attempt_at FETCH FIRST (%(rows)s) ROWS WITH TIES) d
                ORDER BY d.next_attempt_at, d.position OFFSET 0) d
        WHERE d.current_state = 'ENCRYPTED'
          AND (SELECT e.created_at < b.since FROM webhook_events e WHERE e.id = d.event_id) IS NOT TRUE
        ORDER BY d.next_attempt_at, d.position LIMIT 1) live ON true
  -- The due time at which the next search for a newly published delivery starts.
  -- A fan-out that is still running can add deliveries that are due before a retry seen here,
  -- so retries from the last five seconds are ignored.
  -- One tenant's fan-outs commit in due-time order. At a subscription for all, a delivery that is missed waits its turn.
 CROSS JOIN LATERAL (
       SELECT max(d.next_attempt_at) + interval '1 microsecond' AS until
         FROM (SELECT d.next_attempt_at, d.current_state FROM webhook_deliveries d
                WHERE {is_waiting} AND d.subscription_id = s.id
                  AND d.lane = 0 AND d.next_attempt_at BETWEEN b.start AND t.now AND live.due_at IS NULL
                ORDER BY d.next_attempt_at LIMIT %(rows)s) d
        WHERE d.current_state = 'ENCRYPTED' OR d.next_attempt_at < t.now - interval '5 seconds') searched;

-- name: read_sealed_payloads
SELECT p.*
  FROM (SELECT unnest(%(event_ids)s::uuid[]) LIMIT (SELECT NULL::int)) AS m(event_id)
 CROSS JOIN LATERAL ({sealed_payload_query}) p;

-- name: sealed_payload_query
SELECT m.event_id, e.content_type, e.erased_at IS NOT NULL AS is_erased, e.traceparent, e.tracestate,
       CASE WHEN e.payload_bytes > %(max_bytes)s::bigint THEN NULL ELSE p.sealed END AS sealed,
       CASE WHEN p.sealed IS NULL THEN 0 ELSE e.payload_bytes END AS size,
       {refuses_mismatches(e.event_type)} AS must_match_schema
  FROM webhook_events e
  LEFT JOIN LATERAL (SELECT p.sealed FROM webhook_payloads p WHERE p.event_id = m.event_id OFFSET 0) p ON true
 WHERE e.id = m.event_id

-- name: read_endpoint_versions
-- A tenant may have been paused since the claim, so each pause makes a version too.
SELECT s.id, concat({endpoint_version(t.now)}, (SELECT n.xmin FROM webhook_tenants n WHERE n.id = s.tenant AND {is_tenant_paused}))
  FROM (SELECT unnest(%(subscription_ids)s::uuid[]) LIMIT (SELECT NULL::int)) AS i(id)
  JOIN webhook_subscriptions s ON s.id = i.id
 CROSS JOIN (SELECT fencepost_now() AS now) t;

-- name: read_endpoints
SELECT s.id, s.endpoint_sealed, s.endpoint_masked, s.headers_sealed, s.oauth2_sealed,
       s.certificate_sealed, {option_columns},
       s.keeps_bodies, s.config_version, {is_paused_or_off} AS is_paused,
       s.removed_at IS NOT NULL AS is_removed, s.managed AS is_managed,
       s.removed_at IS NOT NULL AND s.stop_cause IS NOT DISTINCT FROM 'gone' AS is_removed_by_410,
       {has_paused_tenant} AS is_tenant_paused,
       coalesce(s.tenant, '*') <> '*' AS has_tenant, s.tenant IS NOT DISTINCT FROM '*' AS is_for_every_tenant,
       coalesce((SELECT array_agg(k.id ORDER BY k.created_at DESC, k.id DESC) FROM webhook_signing_secrets k
                  WHERE k.subscription_id = s.id AND (k.expires_at IS NULL OR k.expires_at > fencepost_now())),
                '{}') AS secret_ids,
       coalesce((SELECT array_agg(k.sealed ORDER BY k.created_at DESC, k.id DESC) FROM webhook_signing_secrets k
                  WHERE k.subscription_id = s.id AND (k.expires_at IS NULL OR k.expires_at > fencepost_now())),
                '{}') AS secrets_sealed
  FROM (SELECT unnest(%(subscription_ids)s::uuid[]) LIMIT (SELECT NULL::int)) AS i(id)
  JOIN webhook_subscriptions s ON s.id = i.id;
