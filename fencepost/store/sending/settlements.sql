-- Statements that end leases.
-- The trail records the worker id and fencing token that the caller passed, not the delivery row's,
-- so that a write that slipped past the fencing check would be visible in the trail.
--
-- A success that was postponed for a larger batch is dated back in the trail, but never to before its attempt.

-- name: record_plain_successes
-- A fast path of record_lease_outcomes for plain successes, with a much lower start-up cost.
-- Returns the positions in the batch (the parameter "numbers") of the outcomes that it wrote.
WITH
{success_ctes}
SELECT ARRAY(SELECT n FROM delivered);

-- name: success_ctes
t AS MATERIALIZED (SELECT fencepost_now() AS now),
leased AS MATERIALIZED (
    SELECT l.place, i.n, i.token, i.status, i.latency, (SELECT now FROM t), i.detail, i.postponed, l.attempted_at
      FROM (SELECT unnest(%(numbers)s::bigint[]), unnest(%(ids)s::uuid[]), unnest(%(tokens)s::bigint[]),
                   unnest(%(statuses)s::bigint[]), unnest(%(latencies)s::bigint[]),
                   jsonb_array_elements(%(details)s::jsonb),
                   unnest(%(postponed)s::float8[]))
           AS i(n, id, token, status, latency, detail, postponed)
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place, d.updated_at AS attempted_at FROM webhook_deliveries d
            WHERE d.id = i.id
              AND coalesce(d.worker_id, '') = %(worker_id)s     -- guard: this process
              AND d.fencing_token = i.token                     -- guard: this lease
              AND d.current_state = 'ATTEMPTED'                 -- guard: attempted
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
     LIMIT (SELECT NULL::int)
),
delivered AS (
    UPDATE webhook_deliveries d
       SET current_state = 'DELIVERED', worker_id = NULL, lease_expires_at = NULL,
           seq = d.seq + 1, next_attempt_at = NULL,
           expiries = 0, lane = CASE WHEN d.lane = 2 THEN 0 ELSE d.lane END, last_status = h.status, last_error = NULL,
           moved_in = pg_current_xact_id(), updated_at = h.now
      FROM leased h
     WHERE d.ctid = h.place
    RETURNING h.n, d.id, d.subscription_id, d.seq, h.token, h.status, h.latency, h.detail,
              least(h.now, greatest(h.attempted_at, h.now - make_interval(secs => h.postponed))) AS ended_at
),
delivered_trail AS (
    INSERT INTO webhook_delivery_attempts
           (delivery_id, seq, state, worker_id, fencing_token, http_status_code, latency_ms, detail, created_at)
    SELECT m.id, m.seq, 'DELIVERED', %(worker_id)s, m.token, m.status, m.latency, m.detail, m.ended_at FROM delivered m
)

-- name: keeps_last_failure
-- To give up delivery d does not change why it failed. Its dead_reason says why it was given up.
d.last_error IS NOT NULL AND (h.fact = 'DISCARDED' OR h.error = 'subscription_removed')

-- name: record_lease_outcomes
-- Records every way in which a worker can end its lease, fenced as in leases.sql.
-- Locked deliveries are skipped and reported.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
i AS MATERIALIZED (
    SELECT *
      FROM unnest(%(ids)s::uuid[], %(tokens)s::bigint[], %(from_states)s::text[], %(to_states)s::text[],
                  %(facts)s::text[], %(is_outcomes)s::boolean[], %(delays)s::double precision[],
                  %(refunds)s::bigint[], %(statuses)s::bigint[], %(latencies)s::bigint[], %(errors)s::text[],
                  %(messages)s::text[], %(details)s::jsonb[], %(reasons)s::text[], %(responses)s::bytea[],
                  %(pauses)s::boolean[], %(notes)s::text[], %(postponed)s::float8[])
           AS i(id, token, from_state, to_state, fact, is_outcome, delay, refund, status, latency, error,
                message, detail, reason, response, pauses, note, postponed)
     LIMIT (SELECT NULL::int)
),
leased AS MATERIALIZED (
    SELECT l.*, i.*
      FROM i
     CROSS JOIN LATERAL (
           SELECT d.ctid AS place, d.updated_at AS attempted_at FROM webhook_deliveries d
            WHERE d.id = i.id
              AND coalesce(d.worker_id, '') = %(worker_id)s     -- guard: this process
              AND d.fencing_token = i.token                     -- guard: this lease
              AND d.current_state = i.from_state                -- guard: not settled already
              FOR NO KEY UPDATE OF d SKIP LOCKED) l
),
moved AS (
    UPDATE webhook_deliveries d
       SET current_state = h.to_state, worker_id = NULL, lease_expires_at = NULL,
           seq = d.seq + CASE WHEN h.fact IS NULL THEN 1 ELSE 2 END,
           next_attempt_at = t.now + make_interval(secs => h.delay),
           budget_start = d.budget_start + h.refund,
           -- Time lost to a release, or to a failure on the worker's side, does not count toward the retry schedule.
           first_attempt_at = d.first_attempt_at + greatest(
               t.now + make_interval(secs => h.delay)
               - CASE WHEN h.from_state = 'LEASED' THEN d.next_attempt_at WHEN h.refund = 1 THEN d.updated_at END, '0'),
           expiries = CASE WHEN h.is_outcome THEN 0 ELSE d.expiries END,
           lane = CASE WHEN h.is_outcome AND d.lane = 2 THEN 0 ELSE d.lane END,
           last_status = CASE WHEN {keeps_last_failure} THEN d.last_status
                              WHEN h.is_outcome OR h.error IS NOT NULL THEN h.status ELSE d.last_status END,
           last_error = CASE WHEN {keeps_last_failure} THEN d.last_error
                             WHEN h.fact = 'RELEASED' THEN coalesce(h.error, d.last_error) ELSE h.error END,
           dead_at = CASE WHEN h.to_state = 'DLQ' THEN t.now END,
           dead_reason = CASE WHEN h.to_state = 'DLQ' THEN h.reason END,
           -- A failed test leaves no dead letter to act on.
           discarded_at = CASE WHEN h.fact = 'DISCARDED' OR h.to_state = 'DLQ' AND fencepost_is_test(d.event_type)
                               THEN t.now END,
           moved_in = pg_current_xact_id(), updated_at = t.now
      FROM leased h CROSS JOIN t
     WHERE d.ctid = h.place
    RETURNING d.id, d.seq, h.token, d.subscription_id, d.attempt_count, h.to_state, h.fact, h.delay, h.status,
              h.latency, h.message, h.detail, h.reason, h.response, h.pauses,
              least(t.now, greatest(h.attempted_at, t.now - make_interval(secs => h.postponed))) AS ended_at
),
trail AS (
    INSERT INTO webhook_delivery_attempts
           (delivery_id, seq, state, worker_id, fencing_token, http_status_code, latency_ms, error_message, detail,
            created_at)
    SELECT m.id, m.seq - 1, m.fact, %(worker_id)s, m.token, m.status, m.latency, m.message, m.detail, t.now
      FROM moved m CROSS JOIN t
     WHERE m.fact IS NOT NULL
    UNION ALL
    SELECT m.id, m.seq, m.to_state, %(worker_id)s, m.token,
           CASE WHEN m.fact IS NULL THEN m.status END, CASE WHEN m.fact IS NULL THEN m.latency END,
           CASE WHEN m.fact IS NULL THEN m.message END,
           CASE m.to_state
                WHEN 'RETRIED' THEN jsonb_strip_nulls(jsonb_build_object(
                     'delay_ms', round(m.delay * 1000), 'due_at', t.now + make_interval(secs => m.delay),
                     'reason', m.reason))
                WHEN 'DLQ' THEN jsonb_build_object('reason', m.reason)
                ELSE m.detail END,
           m.ended_at
      FROM moved m CROSS JOIN t
),
kept AS (
    INSERT INTO webhook_responses (delivery_id, attempt, sealed, created_at)
    SELECT m.id, m.attempt_count, m.response, t.now FROM moved m CROSS JOIN t WHERE m.response IS NOT NULL
),
-- The subscriptions to pause after a 410 Gone.
-- A locked one is skipped so that it cannot block the batch; pause_gone_subscriptions pauses it later.
to_stop (id, reason, judged_resumed_at) AS (
    SELECT DISTINCT m.subscription_id, {gone_reason}, NULL::timestamptz FROM moved m WHERE m.pauses
),
{stop_ctes},
-- The outcomes that were not written.
-- Match the fencing token too:
-- after a worker froze, its batch can hold the outcomes of both a stale and a current lease on one delivery.
missed AS MATERIALIZED (
    SELECT i.* FROM i WHERE (i.id, i.token) NOT IN (SELECT id, token FROM moved)
),
-- An unwritten outcome whose lease is still ours in this snapshot was skipped because its delivery's row was locked.
-- If the lease was lost after the snapshot, the next try at writing the outcome finds that out.
locked AS MATERIALIZED (
    SELECT i.id, i.token
      FROM missed i
     CROSS JOIN LATERAL (
           SELECT FROM webhook_deliveries d
            WHERE d.id = i.id AND coalesce(d.worker_id, '') = %(worker_id)s AND d.fencing_token = i.token
              AND d.current_state = i.from_state
           OFFSET 0) d
),
fenced AS (
    INSERT INTO webhook_fenced_writes (delivery_id, worker_id, fencing_token, would_write, detail, noted_at)
    SELECT i.id, %(worker_id)s, i.token, i.note,
           jsonb_strip_nulls(jsonb_build_object('status', i.status, 'latency_ms', i.latency, 'error', i.error)), t.now
      FROM missed i
     CROSS JOIN t
      -- Do not record a fenced write if an earlier try at writing this outcome has committed.
      -- Look for the trail row that explains the outcome (such as FAILED),
      -- because this worker also writes RETRIED and DLQ rows when it ends expired leases.
      LEFT JOIN LATERAL (
           SELECT true AS is_ours FROM webhook_delivery_attempts a
            WHERE a.delivery_id = i.id AND a.worker_id = %(worker_id)s
              AND a.fencing_token = i.token AND a.state = coalesce(i.fact, i.to_state)
            ORDER BY a.delivery_id, a.seq DESC LIMIT 1) told ON true
     WHERE told.is_ours IS NULL
       AND (i.id, i.token) NOT IN (SELECT * FROM locked)
    ON CONFLICT ON CONSTRAINT webhook_fenced_writes_once DO NOTHING
    RETURNING delivery_id, fencing_token
)
-- Return one row per outcome.
-- The locked and fenced flags use IN, which PostgreSQL hashes; a join that expects few rows would compare every pair.
SELECT m.id, m.token, true AS settled, false AS locked, false AS fenced, p.id IS NOT NULL AS paused,
       CASE WHEN m.pauses AND p.id IS NULL THEN m.subscription_id END AS still_to_pause
  FROM moved m
  LEFT JOIN paused p ON p.id = m.subscription_id
UNION ALL
SELECT i.id, i.token, false, (i.id, i.token) IN (SELECT * FROM locked),
       (i.id, i.token) IN (SELECT * FROM fenced), false, NULL
  FROM missed i;

-- name: list_unused_leases
-- The order keeps the plan on the index of leased deliveries.
SELECT d.id, d.worker_id, d.fencing_token FROM webhook_deliveries d
 WHERE d.worker_id = %(worker_id)s AND d.current_state = 'LEASED'
 ORDER BY d.subscription_id, d.id;

-- name: pause_gone_subscriptions
-- Pauses the subscriptions that record_lease_outcomes found locked, and returns those that are still locked.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
to_stop (id, reason, judged_resumed_at) AS (SELECT unnest(%(ids)s::uuid[]), {gone_reason}, NULL::timestamptz),
{stop_ctes}
SELECT s.id
  FROM webhook_subscriptions s
 WHERE s.id = ANY (%(ids)s) AND {is_active}
   AND NOT EXISTS (SELECT FROM paused p WHERE p.id = s.id);

-- name: record_missing_encryption_keys
-- Records that deliveries lack an encryption key.
-- A record is valid until its delivery's seq (its count of trail rows) advances.
-- One more claim and release adds three rows,
-- so "since", the start of the wait for the key, is kept if seq grew by at most three.
INSERT INTO webhook_keyless_deliveries AS k (delivery_id, seq, why, since, noted_at)
SELECT d.id, d.seq, i.why, fencepost_now(), fencepost_now()
  FROM unnest(%(ids)s::uuid[], %(whys)s::text[]) AS i(id, why)
  JOIN webhook_deliveries d ON d.id = i.id
 WHERE {is_waiting}
 ORDER BY d.id
ON CONFLICT (delivery_id) DO UPDATE
   SET seq = excluded.seq, why = excluded.why, noted_at = excluded.noted_at,
       since = CASE WHEN excluded.seq <= k.seq + 3 THEN k.since ELSE excluded.since END;

-- name: read_missing_encryption_keys
-- Counts the deliveries that wait for each missing encryption key.
-- It checks only a sample of webhook_keyless_deliveries, and scales the counts up to the whole table.
SELECT k.why,
       (count(*) * greatest(1, (SELECT count(*) FROM webhook_keyless_deliveries)::numeric / %(maximum)s))::bigint
       AS count,
       min(k.since) AS since
  FROM (SELECT delivery_id, seq, why, since FROM webhook_keyless_deliveries LIMIT %(maximum)s) k
 CROSS JOIN LATERAL (
       -- Allow one more trail row (seq + 1), for a delivery that was just claimed and is about to be released again.
       SELECT FROM webhook_deliveries d WHERE d.id = k.delivery_id AND d.seq BETWEEN k.seq AND k.seq + 1 OFFSET 0) d
 GROUP BY k.why
 ORDER BY count(*) DESC, k.why
 LIMIT %(few)s;

-- name: prune_missing_key_records
-- A delivery that still waits for its encryption key has its row here refreshed within minutes,
-- so old rows are obsolete.
DELETE FROM webhook_keyless_deliveries
 WHERE delivery_id IN (SELECT k.delivery_id FROM webhook_keyless_deliveries k
                        WHERE k.noted_at < fencepost_now() - %(after)s::interval
                        LIMIT %(limit)s FOR UPDATE SKIP LOCKED);
