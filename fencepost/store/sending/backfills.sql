-- Drafting and running backfills.

-- name: backfill_range_condition
-- The time in an event's id comes from the producer's clock, so allow an hour of difference from the database's.
e.id >= fencepost_uuid7_floor(greatest(%(since)s - interval '1 hour', 'epoch'))
AND e.id < fencepost_uuid7_floor(%(until)s + interval '1 hour')
AND (coalesce(%(tenant)s::text, '*') = '*' OR e.tenant = %(tenant)s)

-- name: misdated_events_query
-- The period's events outside backfill_range_condition.
SELECT m.id, m.created_at FROM webhook_misdated_events(%(since)s, %(until)s) m
 WHERE (coalesce(%(tenant)s::text, '*') = '*' OR m.tenant = %(tenant)s)

-- name: is_event_misdated
e.id = ANY (ARRAY(SELECT m.id FROM ({misdated_events_query}) m))

-- name: is_not_retracted
-- A tenant's own backfill does not fetch what an operator has discarded before it was sent.
(coalesce(fencepost_tenant(), %(drafted_by_tenant)s) IS NULL
 OR (SELECT true FROM webhook_retracted_events r WHERE r.event_id = e.id) IS NULL)

-- name: wanted_events_query
-- The events that a backfill may send.
-- Their types must match the subscription's event type patterns,
-- both as they were when the backfill was drafted and as they are now.
SELECT e.id
  FROM webhook_backfill_events e
 WHERE {range_condition} AND (%(tenant)s::text IS NOT NULL OR e.tenant IS NULL)
   AND e.created_at BETWEEN %(since)s AND %(until)s
   AND fencepost_takes_type(%(drafted_patterns)s::text[], e.event_type)
   AND fencepost_takes_type(%(patterns)s::text[], e.event_type)
   AND e.event_type <> ALL ((SELECT webhook_closed_types(%(tenant)s))::text[]) AND {is_not_retracted}

-- name: passed_by_events_query
-- The events that an incident's backfill may send: exactly those that the endpoint's account offers to backfill.
SELECT e.id
  FROM webhook_published_events e
 WHERE {range_condition} AND e.created_at BETWEEN %(since)s AND %(until)s AND {was_meant_for_subscription}
   AND {can_be_sent_now} AND e.is_sendable AND {is_not_retracted}
   AND (e.stored_at <= (SELECT max(p.given_up_at) FROM {off_periods_join}
                         WHERE s.id = %(passed_by)s AND p.since = %(since)s)) IS NOT TRUE

-- name: is_any_event_awaiting_fan_out
-- Whether an event that an incident's backfill has counted is still in the outbox,
-- so that its payload may not be stored yet.
SELECT true FROM webhook_tenant_outbox o
 WHERE o.created_at BETWEEN %(since)s AND %(until)s
   AND (%(tenant)s::text = '*' OR o.tenant IS NOT DISTINCT FROM %(tenant)s)
   AND o.event_id NOT IN (SELECT r.id FROM webhook_refused_rows r WHERE r.step = 'fan-out')
 LIMIT 1

-- name: was_withdrawn
-- A backfill made this delivery and was stopped before it arrived, so its event is still missing.
-- A replayed one has had attempts before its present budget.
d.dead_reason IS NOT DISTINCT FROM 'replay_stopped' AND d.budget_start = 0 AND d.discarded_at IS NULL

-- name: list_withdrawn_into_queue
INSERT INTO webhook_replay_queue (replay_id, subscription_id, place, delivery_id, event_type, moved_in)
SELECT %(replay_id)s, d.subscription_id, d.position, d.id, d.event_type, d.moved_in
  FROM webhook_deliveries d
 WHERE d.subscription_id = %(subscription_id)s AND {is_undiscarded_dead_letter}
   AND {was_withdrawn} AND d.dead_at <= %(drafted_at)s
   AND EXISTS ({wanted_query} AND e.id = d.event_id)
 LIMIT %(remaining)s

-- name: draft_backfill
WITH
-- Use EXCEPT instead of a join: the statistics show no deliveries for a new subscription,
-- so a join would become a quadratic nested loop.
missed AS (
    {wanted_query}
    UNION ALL
    {wanted_misdated_query}
    EXCEPT
    SELECT d.event_id FROM webhook_deliveries d
     WHERE d.subscription_id = %(subscription_id)s AND d.id >= fencepost_uuid7_floor(%(since)s)
       AND NOT ({was_withdrawn})
),
t AS MATERIALIZED (SELECT fencepost_now() AS now),
drafted AS (
    INSERT INTO webhook_replays
           (id, filter, snapshot, reason, rate_per_second, matched, eligible, created_by, created_at, expires_at)
    SELECT fencepost_uuid7(t.now), %(filter)s, pg_current_snapshot(), %(reason)s, %(rate)s,
           c.n, c.n, %(actor)s, t.now, t.now + %(life)s
      FROM (SELECT count(*) AS n FROM missed) c CROSS JOIN t
    RETURNING *
),
part AS (
    INSERT INTO webhook_replay_parts (replay_id, subscription_id, eligible)
    SELECT r.id, %(subscription_id)s, r.eligible FROM drafted r WHERE r.eligible > 0
)
SELECT {columns} FROM drafted

-- name: lock_discard_rules
-- Keeps a discard of unsent events from starting during a backfill's batch. See webhook_follow_discard.
SELECT pg_advisory_xact_lock_shared(hashtextextended('webhook_discard_rules', 0))

-- name: lock_backfill_subscription
-- NOWAIT avoids a deadlock: a backfill locks its webhook_replays row and then the subscription,
-- and a tenant's removal locks them in the opposite order.
SELECT FROM webhook_subscriptions WHERE id = %(subscription_id)s FOR SHARE NOWAIT

-- name: read_backfill_cursor
SELECT last_id FROM webhook_replay_parts WHERE replay_id = %(replay_id)s

-- name: run_backfill_batch
-- Creates deliveries and their trails, puts them into the replay's queue, and advances the cursor, in one statement.
-- Each lookup of deliveries is a range in the order of one index,
-- so that stale statistics cannot make another index look cheaper.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
s AS MATERIALIZED (SELECT * FROM webhook_subscriptions WHERE id = %(subscription_id)s AND removed_at IS NULL),
-- Skip the off periods whose events were given up after the draft, as a replay skips deliveries discarded after it.
given_up AS MATERIALIZED (
    SELECT range_agg(tstzrange(p.since, greatest(p.since, p.until))) AS periods
      FROM s CROSS JOIN jsonb_to_recordset(s.off_periods)
           AS p(since timestamptz, until timestamptz, given_up_at timestamptz)
     WHERE p.given_up_at > %(drafted_at)s
),
misdated AS MATERIALIZED ({misdated_events_query} AND m.id > %(after)s),
-- The last event id that this batch scans.
-- It is rounded up to the end of its millisecond, because ids within one millisecond are in random order.
edge AS MATERIALIZED (
    SELECT (left(e.id::text, 13) || '-ffff-ffff-ffffffffffff')::uuid AS id
      FROM ((SELECT e.id FROM webhook_events e WHERE {range_condition} AND e.id > %(after)s
              ORDER BY e.id LIMIT %(looks)s)
            UNION ALL
            SELECT id FROM misdated) e
     WHERE EXISTS (SELECT FROM s)
     ORDER BY e.id
    OFFSET %(looks)s - 1 LIMIT 1
),
-- Scan this batch's events in publishing order. An event's position in that order comes from its deliveries to other
-- subscriptions, because the outbox row that held the position is gone.
looked AS MATERIALIZED (
    SELECT e.id, row_number() OVER published AS place, max(own.position) OVER published AS behind,
           own.subscription_id IS NULL AND (e.created_at <@ (SELECT periods FROM given_up)) IS NOT TRUE AS is_missing
      FROM (SELECT e.id, e.created_at FROM webhook_events e
             WHERE {range_condition} AND e.id > %(after)s
               AND e.id <= coalesce((SELECT id FROM edge), 'ffffffff-ffff-ffff-ffff-ffffffffffff')
            UNION ALL
            SELECT * FROM misdated m WHERE (m.id <= (SELECT id FROM edge)) IS NOT FALSE) e
      LEFT JOIN LATERAL (SELECT d.event_id, d.subscription_id, d.position FROM webhook_deliveries d
                          WHERE (d.event_id, d.subscription_id) >= (e.id, %(subscription_id)s)
                          ORDER BY d.event_id, d.subscription_id LIMIT 1) own
        ON own.event_id = e.id AND own.subscription_id = %(subscription_id)s
      LEFT JOIN LATERAL (SELECT d.position FROM webhook_deliveries d
                          WHERE (SELECT ordered FROM s) AND d.event_id = e.id
                          ORDER BY d.position DESC LIMIT 1) other ON true
     WHERE EXISTS (SELECT FROM s)
    WINDOW published AS (ORDER BY e.created_at, other.position, e.id ROWS UNBOUNDED PRECEDING)
),
picked AS MATERIALIZED (
    SELECT l.* FROM (SELECT * FROM looked WHERE is_missing ORDER BY place) l
     CROSS JOIN LATERAL ({wanted_query} AND e.id = l.id OFFSET 0) m
     WHERE (SELECT true FROM webhook_payloads p WHERE p.event_id = l.id)
     ORDER BY l.place
     LIMIT %(limit)s
),
-- The lock keeps retention and erasure from an event until they can see its new delivery.
locked_events AS MATERIALIZED (
    SELECT e.*, p.behind, row_number() OVER (ORDER BY p.place) AS n
      FROM picked p
     CROSS JOIN LATERAL (SELECT e.id, e.event_type, e.node, e.sealed_by, e.created_at, e.erased_at
                           FROM webhook_events e WHERE e.id = p.id FOR SHARE NOWAIT) e
     WHERE e.erased_at IS NULL
),
-- An ordered subscription sends by position, then id.
-- So a backfilled delivery gets the position of the delivery that it must follow.
-- Find the highest position among those that precede this batch.
earlier AS MATERIALIZED (
    SELECT greatest(0,
           (SELECT max(d.position)
              FROM (SELECT d.position FROM webhook_deliveries d
                     WHERE (SELECT ordered FROM s) AND d.subscription_id >= %(subscription_id)s
                       AND (d.subscription_id, d.id)
                           < (%(subscription_id)s, (SELECT fencepost_uuid7_floor(min(created_at)) FROM locked_events))
                     ORDER BY d.subscription_id DESC, d.id DESC LIMIT %(looks)s) d),
           (SELECT d.position FROM webhook_deliveries d
             WHERE d.replay_id BETWEEN %(replay_id)s AND %(replay_id)s
             ORDER BY d.replay_id DESC, d.id DESC LIMIT 1)) AS position
),
new AS MATERIALIZED (
    SELECT h.*, (ARRAY(SELECT fencepost_uuid7(t.now) FROM locked_events CROSS JOIN t ORDER BY 1))[h.n] AS delivery_id
      FROM locked_events h
),
made AS (
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, max_attempts,
            next_attempt_at, lane, position, is_ordered, tenant, replay_id, created_at, updated_at)
    SELECT h.delivery_id, h.id, s.id, h.event_type, 'ENCRYPTED', 2, s.max_attempts,
           t.now + (h.n - 1) * interval '1 microsecond',
           1, greatest(h.behind, b.position), s.ordered, nullif(s.tenant, '*'), %(replay_id)s, t.now, t.now
      FROM new h CROSS JOIN s CROSS JOIN t CROSS JOIN earlier b
     -- Insert in event order, so that concurrent backfills cannot deadlock.
     ORDER BY h.id
        ON CONFLICT (event_id, subscription_id) DO NOTHING
    RETURNING id, event_type, position, moved_in
),
handed_over AS (
    INSERT INTO webhook_replay_queue
           (replay_id, subscription_id, is_handed_over, place, delivery_id, event_type, moved_in,
            attempt_count, fencing_token)
    SELECT %(replay_id)s, %(subscription_id)s, true, m.position, m.id, m.event_type, m.moved_in, 0, 0
      FROM made m
),
-- The trail's rows get the current time, so that the event's age does not count as a delivery delay.
trail AS (
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT h.delivery_id, a.seq, a.state, 0, a.detail, t.now
      FROM new h
     CROSS JOIN t
     CROSS JOIN LATERAL (VALUES
           (1, 'RECEIVED',
            jsonb_build_object('node', h.node, 'backfill', %(replay_id)s::uuid, 'published_at', h.created_at)),
           (2, 'ENCRYPTED',
            jsonb_build_object('key_id', (SELECT p.key_id FROM webhook_payloads p WHERE p.event_id = h.id),
                               'sealed_by', h.sealed_by))) AS a(seq, state, detail)
     WHERE (h.delivery_id IN (SELECT id FROM made)) IS TRUE   -- IS TRUE forces a hashed subplan, whatever the estimates
),
done AS MATERIALIZED (
    SELECT m.n, p.is_through, m.n = %(remaining)s OR p.is_through AND NOT EXISTS (SELECT FROM edge) AS is_last
      FROM (SELECT count(*) AS n FROM made) m
     CROSS JOIN (SELECT count(*) < %(limit)s AS is_through FROM picked) p
),
-- Advance the backfill's cursor only when the scanned range has no eligible events left.
advanced AS (
    UPDATE webhook_replay_parts p SET last_id = e.id FROM edge e CROSS JOIN done b
     WHERE p.replay_id = %(replay_id)s AND b.is_through
)
SELECT n, is_through, is_last FROM done
