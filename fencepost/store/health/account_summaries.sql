-- More totals over the deliveries and places of accounts.sql.
-- The function count_statement in account_conditions.py fills in the placeholders.

-- name: count_missing_deliveries
SELECT o.incident, c.missing, c.erased, c.is_cut, c.apart,
       (SELECT s.off_periods IS NOT NULL FROM webhook_subscriptions s WHERE s.id = o.id) AS was_off
  FROM unnest(%(incidents)s::uuid[], %(subs)s::uuid[], %(starts)s::timestamptz[], %(ends)s::timestamptz[], %(firsts)s::uuid[])
       AS o(incident, id, began_at, over_at, first_id)
 CROSS JOIN LATERAL (
       SELECT count(*) FILTER (WHERE d.place <> 'erased' AND d.kind IS NULL) AS missing,
              count(*) FILTER (WHERE d.place = 'erased' AND d.kind IS NULL) AS erased,
              count(d.place) FILTER (WHERE d.kind IS NOT NULL) AS apart,
              count(*) = %(maximum)s AS is_cut
         FROM (SELECT {place} AS place, {kind} AS kind FROM ({rows}) d LIMIT %(maximum)s) d) c

-- name: read_tallies
SELECT d.place, d.event_type, coalesce(d.last_error, '') AS error,
       coalesce(d.last_status, 0) AS status, count(*) AS number
  FROM unnest(%(subs)s::uuid[], %(starts)s::timestamptz[], %(ends)s::timestamptz[], %(firsts)s::uuid[])
       AS o(id, began_at, over_at, first_id)
 CROSS JOIN LATERAL (
       SELECT {place} AS place, d.event_type, d.last_error, d.last_status FROM ({rows}) d
        WHERE {kind} IS NULL OFFSET 0) d
 WHERE d.place IS NOT NULL
 GROUP BY d.place, d.event_type, d.last_error, d.last_status
 ORDER BY number DESC, d.place, d.event_type, error, status
 LIMIT %(limit)s
