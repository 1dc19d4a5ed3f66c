-- A discard of unsent events is a bulk discard with a row in webhook_discard_rules.
-- Its batches discard the existing deliveries, while webhook_held_types keeps workers from sending them.
-- The fan-out discards the deliveries that it creates later.

-- name: matches_discard_rule
-- Each state is written as the predicate of its index. The hour allows for a clock that was set back.
(d.worker_id IS NOT NULL OR {is_waiting}
 OR d.dead_at >= %(since)s - interval '1 hour' AND d.discarded_at IS NULL)
AND d.id >= fencepost_uuid7_floor(greatest(%(since)s - interval '1 hour', 'epoch'))
AND fencepost_is_held(d.event_type, %(patterns)s)
AND (SELECT e.created_at >= %(since)s AND e.created_at < %(until)s FROM webhook_events e WHERE e.id = d.event_id)

-- name: is_taken_from_outbox
(SELECT e.created_at >= %(since)s AND e.created_at < %(until)s AND fencepost_is_held(e.event_type, %(patterns)s)
   FROM webhook_events e WHERE e.id = o.event_id)
AND (SELECT true FROM webhook_discarded_events x WHERE x.event_id = o.event_id LIMIT 1) IS NULL

-- name: list_events_to_discard
-- A row for each delivery, and for each event that awaits fan-out.
SELECT e.*
  FROM (SELECT d.event_id FROM webhook_deliveries d WHERE {matches_discard_rule}
        UNION ALL
        SELECT o.event_id FROM webhook_tenant_outbox o WHERE {is_taken_from_outbox}
        LIMIT %(limit)s) taken
 CROSS JOIN LATERAL (
       SELECT e.created_at, e.id, e.event_type, e.tenant FROM webhook_events e WHERE e.id = taken.event_id OFFSET 0) e

-- name: draft_unsent_discard
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
drafted AS (
    INSERT INTO webhook_discards (id, filter, snapshot, reason, matched, eligible, created_by, created_at, expires_at)
    SELECT fencepost_uuid7(t.now), %(filter)s, pg_current_snapshot(), %(reason)s,
           c.count, c.count, %(actor)s, t.now, t.now + %(life)s
      FROM (SELECT count(*) FROM webhook_deliveries d WHERE {matches_discard_rule}) c CROSS JOIN t
    RETURNING *
),
rule AS (
    INSERT INTO webhook_discard_rules (id, patterns, since, until, in_sources, awaiting_fan_out)
    SELECT r.id, %(patterns)s, %(since)s, %(until)s, %(in_sources)s,
           (SELECT count(*) FROM webhook_tenant_outbox o WHERE {is_taken_from_outbox})
      FROM drafted r
)
SELECT {columns} FROM drafted

-- name: run_unsent_discard_batch
-- Like run_discard_batch of discards.sql, but it starts over for as long as a matching delivery is leased or locked.
-- Deliveries that the draft did not count go into discarded_later.
WITH
{picked_ctes},
{transition_ctes},
step AS MATERIALIZED (
    SELECT (SELECT count(*) FROM moved) AS moved,
           least(r.eligible - r.discarded,
                 (SELECT count(*) FROM moved m
                   WHERE (SELECT d.created_at FROM webhook_deliveries d WHERE d.id = m.id) <= r.created_at)) AS counted,
           (SELECT id FROM picked ORDER BY id OFFSET %(limit)s - 1) AS last_id
      FROM webhook_discards r WHERE r.id = %(discard_id)s
),
done AS MATERIALIZED (
    SELECT s.*, s.last_id IS NULL AND (
           SELECT count(*) = 0 FROM webhook_deliveries d
            WHERE {matches_discard_rule} AND d.id NOT IN (SELECT id FROM moved)
              AND d.id NOT IN (SELECT n.id FROM webhook_refused_rows n
                                WHERE %(discard_id)s = ANY (n.bulk_ids) AND NOT n.is_locked)) AS is_last
      FROM step s
),
later AS (
    UPDATE webhook_discard_rules r SET discarded_later = r.discarded_later + b.moved - b.counted
      FROM done b WHERE r.id = %(discard_id)s AND b.moved > b.counted
)
UPDATE webhook_discards r
   SET discarded = r.discarded + b.counted, last_id = b.last_id,
       state = CASE WHEN b.is_last THEN 'DONE' ELSE r.state END,
       finished_at = CASE WHEN b.is_last THEN t.now END,
       skipped = CASE WHEN b.is_last THEN r.eligible - r.discarded - b.counted ELSE r.skipped END
  FROM done b CROSS JOIN t
 WHERE r.id = %(discard_id)s AND r.state = 'RUNNING'
RETURNING {columns}

-- name: read_discard_counts
SELECT awaiting_fan_out, in_sources AS by_source, discarded_later FROM webhook_discard_rules WHERE id = %(id)s

-- name: count_events_outside_period
-- The events of a discard's types that wait outside its period. Those that another discard covers are left out.
WITH
queued AS (
    SELECT d.event_id, d.event_type FROM webhook_deliveries d
     WHERE {is_waiting}
     ORDER BY d.subscription_id, d.lane, d.next_attempt_at LIMIT %(limit)s
),
in_outbox AS (SELECT o.event_id FROM webhook_tenant_outbox o LIMIT %(limit)s),
waiting AS (
    SELECT event_id FROM queued WHERE fencepost_is_held(event_type, %(patterns)s)
    UNION
    SELECT event_id FROM in_outbox
)
SELECT count(*) FILTER (WHERE e.created_at < %(since)s) AS earlier,
       count(*) FILTER (WHERE e.created_at >= %(until)s) AS later,
       %(limit)s IN ((SELECT count(*) FROM queued), (SELECT count(*) FROM in_outbox)) AS is_capped
  FROM waiting w
 CROSS JOIN LATERAL (
       SELECT e.created_at FROM webhook_published_events e
        WHERE e.id = w.event_id AND (e.created_at < %(since)s OR e.created_at >= %(until)s)
          AND fencepost_is_held(e.event_type, %(patterns)s) AND NOT e.is_discarded
       OFFSET 0) e
