-- The counts of deliveries by outcome. A row has running totals, so a range of its slots is one subtraction.

-- name: read_known_since
SELECT fencepost_now(), p.outcomes_since, p.expired_upto FROM webhook_rollup_progress p

-- name: slot_ranges
(SELECT n.step, n.minutes, n.starts_at, (n.first - 1)::smallint AS before, n.last::smallint
   FROM unnest(%(steps)s::bigint[], %(minutes)s::bigint[], %(starts)s::timestamptz[],
               %(firsts)s::bigint[], %(lasts)s::bigint[]) AS n(step, minutes, starts_at, first, last)
 OFFSET 0) n

-- name: rows_in_range(whose)
LATERAL (SELECT o.tenant, o.subscription_id, o.totals,
                width_bucket(n.before, o.slots) AS before, width_bucket(n.last, o.slots) AS last
           FROM webhook_outcomes o
          WHERE o.minutes = n.minutes AND o.starts_at = n.starts_at AND {whose}
         OFFSET 0) o

-- name: sum_of(place)
-- A sum can be negative for a moment, if a delivery's end is counted one batch before its beginning.
-- Floats are exact for any count, and their sums for 10,000 tenants fit into work_mem, which numerics do not.
greatest(0, sum((coalesce(o.totals[o.last][{place}], 0) - coalesce(o.totals[o.before][{place}], 0))::float8))::bigint

-- name: sums
{sum_of(1)} AS arrived, {sum_of(2)} AS failed, {sum_of(3)} AS open

-- name: read_series_by_tenant
SELECT k.tenant, n.step, {sums}
  FROM unnest(%(keys)s::text[]) AS k(tenant)
 CROSS JOIN {slot_ranges}
 CROSS JOIN {rows_in_range(o.tenant = k.tenant AND o.tenant <> '')}
 GROUP BY k.tenant, n.step

-- name: read_series_by_subscription
-- A subscription that was given to a tenant has its earlier deliveries under no tenant.
SELECT k.id, n.step, {sums}
  FROM unnest(%(keys)s::uuid[]) AS k(id)
 CROSS JOIN LATERAL (SELECT '' WHERE %(tenant)s::text IS NULL
                     UNION ALL
                     SELECT s.tenant FROM webhook_subscriptions s
                      WHERE s.id = k.id AND s.tenant = coalesce(%(tenant)s, s.tenant)
                     OFFSET 0) AS w(tenant)
 CROSS JOIN {slot_ranges}
 CROSS JOIN {rows_in_range(o.tenant = w.tenant AND o.subscription_id = k.id)}
 GROUP BY k.id, n.step

-- name: list_tenant_outcomes
-- A tenant that has only events has no row. The skip scan that finds those runs only if the others do not fill the page.
WITH RECURSIVE published(id) AS (
    SELECT min(e.tenant) FROM webhook_events e
    UNION ALL
    SELECT (SELECT min(e.tenant) FROM webhook_events e WHERE e.tenant > p.id) FROM published p WHERE p.id IS NOT NULL
)
(SELECT t.*
   FROM (SELECT t.id, t.name, coalesce(c.arrived, 0) AS arrived, coalesce(c.failed, 0) AS failed, coalesce(c.open, 0) AS open
           FROM webhook_tenants t
           LEFT JOIN (SELECT o.tenant, {sums} FROM {slot_ranges} CROSS JOIN {rows_in_range(true)} GROUP BY o.tenant) c
                  ON c.tenant = t.id
          WHERE t.removed_at IS NULL AND (%(text)s::text IS NULL OR {has_text_in_id_or_name})) t
  ORDER BY (%(places)s::jsonb -> t.id)::integer, {order} {direction} NULLS LAST, t.failed + t.open DESC, t.id
  LIMIT %(limit)s::bigint + %(offset)s)
UNION ALL
(SELECT t.id, t.name, 0, 0, 0
   FROM (SELECT p.id, NULL::text AS name FROM (SELECT id FROM published EXCEPT SELECT id FROM webhook_tenants) p) t
  WHERE t.id IS NOT NULL AND (%(text)s::text IS NULL OR {has_text_in_id_or_name})
  ORDER BY t.id)
LIMIT %(limit)s OFFSET %(offset)s

-- name: order_by_tenant
t.id

-- name: order_by_name
lower(coalesce(t.name, t.id) COLLATE "default") COLLATE "C"

-- name: order_by_deliveries
t.arrived + t.failed + t.open

-- name: order_by_success_rate
-- Open deliveries count as not arrived, since in an outage none has failed yet.
t.arrived::float8 / nullif(t.arrived + t.failed + t.open, 0)

-- name: order_by_failed
t.failed

-- name: list_most_failed
SELECT o.subscription_id
  FROM {slot_ranges} CROSS JOIN {rows_in_range(true)}
 WHERE o.subscription_id <> %(everything)s AND (%(tenant)s::text IS NULL OR o.tenant = %(tenant)s)
 GROUP BY o.subscription_id
 ORDER BY {sum_of(2)} DESC, o.subscription_id
 LIMIT %(limit)s

-- name: count_failures_by_cause
-- The LIMIT bounds one range of webhook_deliveries_failed_of_tenant. That range has retries and tests too.
SELECT d.last_error AS error, coalesce(d.last_status, 0) AS status,
       count(*) FILTER (WHERE {has_failed}) AS failed, count(*) AS examined
  FROM (SELECT * FROM webhook_deliveries d
         WHERE {in_scope} AND d.last_error IS NOT NULL
         ORDER BY d.id DESC LIMIT %(limit)s) d
 GROUP BY 1, 2
 ORDER BY failed DESC, 1, 2
