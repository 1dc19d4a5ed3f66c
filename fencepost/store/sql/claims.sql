-- Taking leases. Every claim raises the delivery's fencing token, which all later statements present.
-- Rows are locked by primary-key probes, so that stale statistics cannot change the plan.
-- No index mentions the state: a waiting delivery has a due time and no worker, a held one has a worker.

-- name: claim_due
-- A skip scan visits the subscriptions that have something waiting, from a rotating cursor on, and takes
-- a share of each: nobody's backlog delays another's. Each visit sees the first that waits, of the lowest lane;
-- the other lanes are looked into only where the last that waits is of a higher one.
WITH RECURSIVE
t AS MATERIALIZED (SELECT fencepost_now() AS now),
refused AS MATERIALIZED (
    SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'claim' AND r.retry_at > (SELECT now FROM t)
),
visited AS (
    (SELECT d.subscription_id, d.lane, d.next_attempt_at AS due_at, 1 AS n
       FROM webhook_deliveries d
      WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id > %(cursor)s
      ORDER BY d.subscription_id, d.lane, d.next_attempt_at
      LIMIT 1)
    UNION ALL
    SELECT following.subscription_id, following.lane, following.due_at, v.n + 1
      FROM visited v
     CROSS JOIN LATERAL (
           SELECT d.subscription_id, d.lane, d.next_attempt_at AS due_at
             FROM webhook_deliveries d
            WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id > v.subscription_id
            ORDER BY d.subscription_id, d.lane, d.next_attempt_at
            LIMIT 1) following
     WHERE v.n < %(visits)s
),
-- Paused ones are passed over: their deliveries are held. Those of removed ones are claimed, to be
-- dead-lettered, and need not be due: nothing is sent, and no limit or order holds.
visitable AS MATERIALIZED (
    SELECT v.n, v.subscription_id, v.lane, v.due_at, s.resumed_at, s.max_in_flight, s.rate_limit_per_second AS rate,
           s.ordered AND s.removed_at IS NULL AS is_ordered, f.version,
           CASE WHEN s.removed_at IS NULL THEN t.now ELSE 'infinity' END AS due_by
      FROM visited v
      JOIN webhook_subscriptions s ON s.id = v.subscription_id
      LEFT JOIN webhook_flows f ON f.subscription_id = v.subscription_id
     CROSS JOIN t
     WHERE s.state = 'active' OR s.removed_at IS NOT NULL
),
-- An ordered one has a head, the oldest that is not finished: nothing else of it can start.
open AS MATERIALIZED (
    SELECT v.*, h.waited_at, h.waited_for, h.live_at, h.live_position,
           CASE WHEN v.due_by = 'infinity' THEN %(slots)s
                ELSE least(greatest(0, coalesce(h.share, %(share)s) - coalesce(h.held, 0)), %(slots)s) END AS room,
           coalesce(live.due_at <= v.due_by, false) AS has_live,
           coalesce(replays.due_at <= v.due_by, false) AND %(takes_replays)s AS has_replays, head.id AS head_id,
           top.lane AS top_lane, live.due_at AS live_due_at, replays.due_at AS replays_due_at, head.due_at AS head_due_at
      FROM visitable v
      LEFT JOIN unnest(%(known_subscriptions)s::uuid[], %(known_held)s::bigint[], %(known_shares)s::bigint[],
                       %(known_waited_at)s::timestamptz[], %(known_waited_for)s::text[],
                       %(known_live_at)s::timestamptz[], %(known_live_positions)s::bigint[])
                AS h(subscription_id, held, share, waited_at, waited_for, live_at, live_position)
        ON h.subscription_id = v.subscription_id
      -- The next of each lane, also when it is not due yet: an idle worker sleeps until then.
      -- Ordered and limited, not EXISTS, which may become a hash over the whole index, nor unordered,
      -- which may become a sequential scan: both were measured.
     CROSS JOIN LATERAL (
           SELECT CASE WHEN v.lane = 0 AND NOT v.is_ordered THEN v.due_at END AS due_at) live
      LEFT JOIN LATERAL (
           SELECT d.lane FROM webhook_deliveries d
            WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = v.subscription_id
              AND d.lane >= 1    -- where there is none, the probe ends at once: it reads none of the live ones
            ORDER BY d.lane DESC, d.next_attempt_at DESC LIMIT 1) top ON true
      LEFT JOIN LATERAL (
           SELECT d.next_attempt_at AS due_at FROM webhook_deliveries d
            WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = v.subscription_id
              AND d.lane = 1 AND NOT v.is_ordered AND top.lane >= 1 AND d.id NOT IN (SELECT id FROM refused)
            ORDER BY d.next_attempt_at LIMIT 1) replays ON true
      LEFT JOIN LATERAL (
           SELECT d.id, d.next_attempt_at AS due_at FROM webhook_deliveries d
            WHERE d.is_ordered AND d.next_attempt_at IS NOT NULL
              AND d.subscription_id = v.subscription_id AND v.is_ordered
            ORDER BY d.subscription_id, d.position, d.id LIMIT 1) head ON true
),
-- The limits that hold over all workers. The flow row is locked and must be the one of our snapshot:
-- else another claim has taken since, and what is counted here is out of date.
flows AS MATERIALIZED (
    SELECT o.subscription_id, o.rate, b.tokens,
           least(o.room, least(o.max_in_flight, CASE WHEN o.is_ordered THEN 1 END) - k.held,
                 CASE WHEN o.rate IS NOT NULL THEN floor(b.tokens) END)::bigint AS allowance,
           CASE WHEN o.is_ordered THEN 'order' ELSE 'slot' END AS limit_name
      FROM open o
     CROSS JOIN t
     CROSS JOIN LATERAL (
           SELECT f.version, f.tokens, f.refilled_at FROM webhook_flows f
            WHERE f.subscription_id = o.subscription_id
              FOR NO KEY UPDATE OF f SKIP LOCKED) f
      -- A bucket of half a second, but of two at least: no ten seconds see more than a twentieth too many.
     CROSS JOIN LATERAL (
           SELECT CASE WHEN o.rate IS NOT NULL THEN
                       least(greatest(2, o.rate / 2),
                             f.tokens + o.rate * greatest(0, extract(epoch FROM t.now - f.refilled_at))) END AS tokens) b
      LEFT JOIN LATERAL (
           SELECT count(*) AS held FROM webhook_deliveries d
            WHERE d.worker_id IS NOT NULL AND d.subscription_id = o.subscription_id
              AND (o.max_in_flight IS NOT NULL OR o.is_ordered)) k ON true
     WHERE o.version IS NOT NULL AND (o.has_live OR o.has_replays OR o.head_id IS NOT NULL)
       AND f.version = o.version                       -- guard: nobody has taken since
),
able AS MATERIALIZED (
    SELECT o.*, CASE WHEN o.version IS NULL THEN o.room ELSE greatest(0, coalesce(f.allowance, 0)) END AS allowance
      FROM open o
      LEFT JOIN flows f ON f.subscription_id = o.subscription_id
),
-- A suspect may kill its worker: a worker holds one at a time.
suspects AS MATERIALIZED (
    SELECT d.id, o.subscription_id, o.n, o.resumed_at, o.waited_at, o.waited_for
      FROM able o
     CROSS JOIN LATERAL (
           SELECT d.id
             FROM webhook_deliveries d
            WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = o.subscription_id
              AND d.lane = 2 AND d.next_attempt_at <= o.due_by AND (NOT o.is_ordered OR d.id = o.head_id)
              AND o.top_lane = 2 AND d.id NOT IN (SELECT id FROM refused)
            ORDER BY d.next_attempt_at
            LIMIT least(%(suspects)s, o.allowance)
              FOR NO KEY UPDATE OF d SKIP LOCKED) d
     LIMIT least(%(suspects)s, %(slots)s)
),
-- Live deliveries go first, and leave a fifth of the room to old work, over turns where the room is less than five.
-- Old work also gets the room that they do not use.
rooms AS MATERIALIZED (
    SELECT o.n, o.subscription_id, o.resumed_at, o.due_by, o.waited_at, o.waited_for, o.has_replays,
           o.live_at, o.live_position,
           o.allowance - (SELECT count(*) FROM suspects x WHERE x.subscription_id = o.subscription_id) AS room
      FROM able o
     WHERE o.has_live OR o.has_replays
),
due AS MATERIALIZED (
    SELECT d.id, l.subscription_id, l.n, l.resumed_at, l.waited_at, l.waited_for
      FROM (SELECT *, (room + %(turn)s) / 5 AS fifth FROM rooms ORDER BY n) l
      -- Live deliveries that overtake a backlog in their own lane, from where find_live saw the first.
     CROSS JOIN LATERAL (
           SELECT ARRAY(
                  SELECT d.id FROM webhook_deliveries d
                   WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = l.subscription_id
                     AND d.lane = 0 AND l.live_at IS NOT NULL AND d.next_attempt_at BETWEEN l.live_at AND l.due_by
                     -- One CASE, so that statistics on the state cannot make a sort of the range look cheap.
                     AND CASE WHEN d.current_state = 'ENCRYPTED'
                              THEN d.next_attempt_at > l.live_at OR coalesce(d.position, 0) >= l.live_position END
                     AND d.id NOT IN (SELECT id FROM refused)
                   ORDER BY d.next_attempt_at
                   LIMIT l.room - l.fifth
                     FOR NO KEY UPDATE OF d SKIP LOCKED) AS ids
           OFFSET 0) ahead
     CROSS JOIN LATERAL (
           SELECT unnest(ahead.ids) AS id
           UNION ALL
           SELECT d.id
             FROM (VALUES (0, l.room - cardinality(ahead.ids) - CASE WHEN l.has_replays THEN l.fifth ELSE 0 END),
                          (1, CASE WHEN l.has_replays THEN l.room ELSE 0 END)) AS part(lane, room)
            CROSS JOIN LATERAL (
                  SELECT d.id FROM webhook_deliveries d
                   WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = l.subscription_id
                     AND d.lane = part.lane AND d.next_attempt_at <= l.due_by
                     AND d.id <> ALL (ahead.ids) AND d.id NOT IN (SELECT id FROM refused)
                   ORDER BY d.next_attempt_at
                   LIMIT part.room
                     FOR NO KEY UPDATE OF d SKIP LOCKED) d
           LIMIT l.room) d
     LIMIT %(slots)s - (SELECT count(*) FROM suspects)
),
-- A head that is locked or refused stays the head: its subscription waits.
heads AS MATERIALIZED (
    SELECT d.id, o.subscription_id, o.n, o.resumed_at, o.waited_at, o.waited_for
      FROM (SELECT * FROM able WHERE is_ordered AND allowance > 0 ORDER BY n) o
     CROSS JOIN LATERAL (
           SELECT d.id
             FROM webhook_deliveries d
            WHERE d.id = o.head_id AND d.current_state IN ('ENCRYPTED', 'RETRIED') AND d.lane <> 2
              AND d.next_attempt_at <= o.due_by AND d.id NOT IN (SELECT id FROM refused)
              FOR NO KEY UPDATE OF d SKIP LOCKED) d
     LIMIT %(slots)s - (SELECT count(*) FROM suspects) - (SELECT count(*) FROM due)
),
picked AS MATERIALIZED (SELECT * FROM due UNION ALL SELECT * FROM heads UNION ALL SELECT * FROM suspects),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = 'LEASED', worker_id = %(worker_id)s,
           fencing_token = d.fencing_token + 1,       -- every lease has its own token
           lease_expires_at = t.now + %(lease)s, seq = d.seq + 1,
           moved_in = pg_current_xact_id(), updated_at = t.now
      FROM picked p
     CROSS JOIN t
     WHERE d.id = p.id AND coalesce(p.id = ANY ((SELECT %(only)s::uuid[])::uuid[]), true)
    RETURNING d.id, d.event_id, d.event_type, d.subscription_id, d.fencing_token, d.seq, d.attempt_count, d.budget_start,
              d.max_attempts, d.first_attempt_at, d.lane, p.n,
              d.lane = 0 AND d.next_attempt_at <= greatest(p.resumed_at, t.now - %(late)s) AS is_late,
              CASE WHEN p.resumed_at >= d.next_attempt_at THEN 'paused'
                   WHEN p.waited_at >= d.next_attempt_at THEN p.waited_for
                   WHEN %(slots_full_at)s >= d.next_attempt_at THEN 'slot'
                   ELSE 'worker' END AS waited_for
),
taken AS MATERIALIZED (SELECT subscription_id, count(*) AS n FROM moved GROUP BY subscription_id),
spent AS (
    UPDATE webhook_flows f
       SET version = f.version + 1,
           tokens = CASE WHEN w.rate IS NULL THEN f.tokens ELSE w.tokens - m.n END, refilled_at = t.now
      FROM taken m
      JOIN flows w ON w.subscription_id = m.subscription_id
     CROSS JOIN t
     WHERE f.subscription_id = w.subscription_id
),
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
    SELECT m.id, m.seq, 'LEASED', %(worker_id)s, m.fencing_token,
           jsonb_build_object('lease_seconds', extract(epoch FROM %(lease)s), 'waited_for', m.waited_for), t.now
      FROM moved m CROSS JOIN t
),
-- What may have more that a limit keeps back: why, and when its next token is there.
kept_back AS (
    SELECT array_agg(w.subscription_id) AS subscriptions,
           array_agg(CASE WHEN l.tokens < 1 THEN 'rate' ELSE w.limit_name END) AS reasons,
           min(CASE WHEN l.tokens < 1 THEN (1 - l.tokens) / w.rate END) AS ready_in
      FROM flows w
      JOIN open o ON o.subscription_id = w.subscription_id
      LEFT JOIN taken m ON m.subscription_id = w.subscription_id
     CROSS JOIN LATERAL (SELECT w.tokens - coalesce(m.n, 0) AS tokens) l
     WHERE (w.allowance <= coalesce(m.n, 0) AND w.allowance < o.room) OR (o.is_ordered AND m.n IS NULL)
),
coming AS (
    SELECT extract(epoch FROM min(d.due_at) - t.now)::float8 AS due_in
      FROM t
      LEFT JOIN (open o CROSS JOIN LATERAL unnest(ARRAY[o.live_due_at, o.replays_due_at, o.head_due_at]) AS d(due_at))
        ON d.due_at > t.now
     GROUP BY t.now
)
SELECT v.visited, v.last, t.now, k.subscriptions, k.reasons, k.ready_in, c.due_in,
       m.id, m.event_id, m.event_type, m.subscription_id, m.fencing_token, m.attempt_count, m.budget_start,
       m.max_attempts, m.first_attempt_at, m.lane, m.n, m.is_late,
       -- With an empty "only" nothing is leased, and this lists what would have been.
       CASE WHEN cardinality(%(only)s::uuid[]) = 0 THEN ARRAY(SELECT ARRAY[id, subscription_id] FROM picked) END AS picked
  FROM t
 CROSS JOIN (SELECT count(*) AS visited, (array_agg(subscription_id ORDER BY n DESC))[1] AS last FROM visited) v
 CROSS JOIN kept_back k
 CROSS JOIN coming c
  LEFT JOIN moved m ON true;

-- name: find_live
-- For each of these subscriptions that is still behind: its first live delivery, or else where the search goes on.
-- A delivery is live if it was never claimed, and its event was published after the subscription was last resumed and
-- after the worker began to claim. Nothing is written, so a backlog of any size is let go without being moved.
WITH t AS MATERIALIZED (SELECT fencepost_now() AS now)
SELECT s.id, coalesce(live.due_at, greatest(b.start, searched.until)) AS due_at, live.position
  FROM unnest(%(subscriptions)s::uuid[], %(starts)s::timestamptz[]) AS i(id, start)
  JOIN webhook_subscriptions s ON s.id = i.id AND s.state = 'active' AND NOT s.ordered
 CROSS JOIN t
 CROSS JOIN LATERAL (
       SELECT greatest(s.resumed_at, %(since)s) AS since, greatest(s.resumed_at, %(since)s, i.start) AS start) b
 CROSS JOIN LATERAL (
       SELECT FROM webhook_deliveries d
        WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = s.id
          AND d.lane = 0 AND d.next_attempt_at <= greatest(s.resumed_at, t.now - %(late)s)
        ORDER BY d.next_attempt_at LIMIT 1) overdue
  LEFT JOIN LATERAL (
       SELECT d.next_attempt_at AS due_at, coalesce(d.position, 0) AS position
         FROM (SELECT d.next_attempt_at, d.position, d.current_state, d.event_id FROM webhook_deliveries d
                WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = s.id
                  AND d.lane = 0 AND d.next_attempt_at BETWEEN b.start AND t.now
                ORDER BY d.next_attempt_at FETCH FIRST (%(rows)s) ROWS WITH TIES) d
        WHERE d.current_state = 'ENCRYPTED'
          AND (SELECT e.created_at < b.since FROM webhook_events e WHERE e.id = d.event_id) IS NOT TRUE
        ORDER BY d.next_attempt_at, d.position LIMIT 1) live ON true
  -- Fan-outs commit in the order of their due times, but one that is still running can be due before a retry seen here.
  -- So the retries of the last seconds are read again.
 CROSS JOIN LATERAL (
       SELECT max(d.next_attempt_at) + interval '1 microsecond' AS until
         FROM (SELECT d.next_attempt_at, d.current_state FROM webhook_deliveries d
                WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = s.id
                  AND d.lane = 0 AND d.next_attempt_at BETWEEN b.start AND t.now AND live.due_at IS NULL
                ORDER BY d.next_attempt_at LIMIT %(rows)s) d
        WHERE d.current_state = 'ENCRYPTED' OR d.next_attempt_at < t.now - interval '5 seconds') searched;
