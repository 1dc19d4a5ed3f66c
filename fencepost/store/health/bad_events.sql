-- Finds the failures that are an event's own. Each is judged by what its endpoint had accepted by then.

-- name: list_failures_of_bad_events
SELECT f.id, f.seq, accepted.at - {first_attempt_at} >= %(age)s AS is_bad,
       CASE WHEN NOT latest.do_most_fail THEN accepted.at END AS excused_by
  FROM (SELECT f.sub, f.at, array_agg(f.id) AS ids, array_agg(f.seq) AS seqs
          FROM unnest(%(subs)s::uuid[], %(times)s::timestamptz[], %(ids)s::uuid[], %(seqs)s::bigint[])
               AS f(sub, at, id, seq)
         GROUP BY f.sub, f.at) g
  JOIN webhook_subscriptions s ON s.id = g.sub AND NOT s.ordered    -- there, one event stops all
  LEFT JOIN LATERAL ({last_outage_subquery}) outage ON true
 CROSS JOIN LATERAL ({acceptance_subquery}) latest
 CROSS JOIN unnest(g.ids, g.seqs) AS f(id, seq)
 CROSS JOIN LATERAL (
       SELECT CASE WHEN f.id < fencepost_uuid7_floor(latest.long_failure_at + interval '1 millisecond')
                   THEN latest.prompt_at ELSE latest.at END AS at) accepted
 WHERE CASE WHEN (f.id < fencepost_uuid7_floor(accepted.at + interval '1 millisecond')) IS NOT TRUE THEN false
            WHEN f.id < fencepost_uuid7_floor(outage.until) AND latest.has_outlasted_outage IS NOT TRUE
                 AND {first_attempt_at} > outage.since - %(age)s THEN false
            ELSE {was_failing_when_accepted} END

-- name: last_outage_subquery
SELECT i.down_since AS since, coalesce(i.recovered_at, i.closed_at, g.at) + interval '1 millisecond' AS until
  FROM webhook_incidents i
 WHERE i.subscription_id = g.sub AND i.down_since IS NOT NULL
 ORDER BY i.id DESC LIMIT 1

-- name: acceptance_subquery
-- When the endpoint last accepted an event, and whether most of its latest events fail.
-- A rejection is left out, since it is no further failure and counts by itself.
-- What began to fail in an outage may fail by a relapse, until the endpoint accepts an event that came after the outage.
-- An event that arrives after it has failed for long shows an outage too, so it excuses none that failed beside it.
SELECT max(d.accepted_at) AS at, max(d.long_failure_at) AS long_failure_at,
       max(d.accepted_at) FILTER (WHERE d.long_failure_at IS NULL) AS prompt_at,
       2 * count(d.accepted_at) < count(*) AS do_most_fail,
       max(d.created_at) FILTER (WHERE d.accepted_at IS NOT NULL)
       > least(outage.until, min(d.accepted_at) FILTER (WHERE d.accepted_at >= outage.since)) AS has_outlasted_outage
  FROM (SELECT d.created_at, CASE d.current_state WHEN 'DELIVERED' THEN d.updated_at END AS accepted_at,
               CASE WHEN d.current_state = 'DELIVERED' AND d.attempt_count > 1 AND d.updated_at - d.created_at >= %(outage)s
                    THEN (SELECT max(a.created_at) FROM webhook_delivery_attempts a
                           WHERE a.delivery_id = d.id AND a.state = 'FAILED') END AS long_failure_at
          FROM ({newest_deliveries_subquery}) d
         WHERE NOT {is_own_type(d.event_type)}
           AND CASE d.current_state WHEN 'DELIVERED' THEN d.updated_at <= g.at
                    ELSE d.last_error = ANY (%(causes)s::text[]) AND d.discarded_at IS NULL
                         AND d.dead_reason IS DISTINCT FROM 'not_retryable' END
         LIMIT %(latest)s) d

-- name: newest_deliveries_subquery
-- Comparing rows leaves the index of the subscription as the only usable one.
SELECT d.id, d.event_type, d.current_state, d.attempt_count, d.last_error, d.dead_reason, d.discarded_at,
       d.created_at, d.updated_at
  FROM webhook_deliveries d
 WHERE d.subscription_id >= g.sub
   AND (d.subscription_id, d.id) < (g.sub, fencepost_uuid7_floor(g.at + interval '1 millisecond'))
 ORDER BY d.subscription_id DESC, d.id DESC LIMIT 100

-- name: was_failing_when_accepted
-- A replayed delivery begins anew, unless it had died although the endpoint accepted others.
(SELECT CASE a.state WHEN 'DLQ' THEN {was_another_accepted_before_a} ELSE a.state = 'FAILED' END
   FROM webhook_delivery_attempts a
  WHERE a.delivery_id = f.id AND a.seq < f.seq
    AND (a.state IN ('DLQ', 'DELIVERED')
         OR a.state = 'FAILED' AND a.detail ->> 'class' = ANY (%(causes)s::text[]) AND a.created_at <= accepted.at)
  ORDER BY a.delivery_id DESC, a.seq DESC LIMIT 1)

-- name: was_another_accepted_before_a
EXISTS (SELECT FROM (SELECT d.event_type, d.current_state, d.updated_at FROM webhook_deliveries d
                      WHERE d.subscription_id >= g.sub
                        AND (d.subscription_id, d.id) < (g.sub, fencepost_uuid7_floor(a.created_at))
                      ORDER BY d.subscription_id DESC, d.id DESC LIMIT %(latest)s) d
         WHERE d.current_state = 'DELIVERED' AND NOT {is_own_type(d.event_type)}
           AND d.updated_at BETWEEN {first_attempt_at} + %(age)s AND a.created_at)

-- name: first_attempt_at
(SELECT b.created_at FROM webhook_delivery_attempts b
  WHERE b.delivery_id = f.id AND b.state = 'ATTEMPTED' ORDER BY b.delivery_id, b.seq LIMIT 1)
