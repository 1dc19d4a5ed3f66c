-- Lists events, with or without deliveries.

-- name: list_events
SELECT * FROM (SELECT {columns} FROM webhook_events e WHERE {conditions}) e
 WHERE {keyset} ORDER BY {order} LIMIT %(limit)s

-- name: list_events_of_period
SELECT * FROM (
    (SELECT * FROM (SELECT {columns} FROM webhook_events e WHERE {conditions}) e
      WHERE {keyset} ORDER BY {order} LIMIT %(limit)s)
    UNION ALL
    SELECT * FROM (SELECT {columns} FROM webhook_events e WHERE {misdated}) e WHERE {keyset}) e
 ORDER BY {order}
 LIMIT %(limit)s

-- name: find_last_row_to_scan
SELECT e.id FROM webhook_events e WHERE {conditions} AND {keyset} ORDER BY {order} OFFSET %(reach)s LIMIT 1

-- name: event_type_condition
e.event_type LIKE %(type)s

-- name: ids_condition
e.id = ANY (%(ids)s::uuid[])

-- name: min_id
e.id >= %(min_id)s

-- name: max_id
e.id <= %(max_id)s

-- name: has_no_delivery
-- In one tenant's list, deliveries to subscriptions for every tenant do not count.
(SELECT true FROM webhook_deliveries d
  WHERE d.event_id = e.id AND (%(tenant)s::text IS NULL OR d.tenant = %(tenant)s) LIMIT 1) IS NULL

-- name: is_not_own
NOT {is_own_type(e.event_type)}

-- name: was_missed
({has_passed_by}
 OR (SELECT true FROM webhook_filtered f WHERE f.event_id = e.id AND f.subscription_id = %(passed_by)s LIMIT 1))

-- name: list_subscriptions_that_were_off
-- Each side of the OR has an index.
SELECT s.id FROM webhook_subscriptions s
 WHERE s.off_periods IS NOT NULL
   AND (s.tenant = ANY (%(tenants)s::text[])
        OR coalesce(s.tenant, '*') = '*' AND (s.tenant = '*' OR array_position(%(tenants)s::text[], NULL) > 0))
   AND EXISTS (SELECT FROM jsonb_to_recordset(s.off_periods) AS p(until timestamptz)
                WHERE (least(p.until, s.removed_at) < %(since)s) IS NOT TRUE)
 LIMIT %(maximum)s

-- name: list_passed_by
SELECT e.id FROM webhook_events e WHERE {ids_condition} AND {has_passed_by}

-- name: tenant_condition
e.tenant = %(tenant)s

-- name: since_condition
-- The time in an event's id comes from the producer's clock, so allow an hour of difference from the database's.
e.id >= fencepost_uuid7_floor(greatest(%(since)s - interval '1 hour', 'epoch')) AND e.created_at >= %(since)s

-- name: until_condition
e.id < fencepost_uuid7_floor(%(until)s + interval '1 hour') AND e.created_at < %(until)s

-- name: is_misdated_in_period
-- The period's events that since_condition and until_condition miss, because the time in their id is too far off.
e.id = ANY (ARRAY(SELECT m.id FROM webhook_misdated_events(%(since)s, %(until)s) m
                   WHERE m.created_at IS DISTINCT FROM %(until)s
                     AND (%(tenant)s::text IS NULL OR m.tenant = %(tenant)s)))

-- name: search_condition
e.id = ANY (%(waiting)s::uuid[] || ARRAY(
    {event_ids}
    UNION ALL
   (SELECT i.id FROM webhook_events i
     WHERE i.id BETWEEN %(low)s::uuid AND %(high)s::uuid ORDER BY i.id DESC LIMIT 1000)))

-- name: list_filter_exclusions
SELECT i.id, f.*
  FROM unnest(%(ids)s::uuid[]) AS i(id)
 CROSS JOIN LATERAL (
       SELECT f.subscription_id, s.name, f.condition
         FROM webhook_filtered f JOIN webhook_subscriptions s ON s.id = f.subscription_id
        WHERE f.event_id = i.id ORDER BY f.subscription_id LIMIT %(maximum)s) f

-- name: columns_for_reasons
s.tenant, s.state, s.event_type_patterns, s.former_types, s.created_at, s.tenant_since, s.removed_at

-- name: read_no_delivery_reasons
-- Return why each event has no delivery.
-- If a matching subscription existed when the event was published,
-- and the event type was ever private (hidden from some or all tenants), assume that it was private then.
WITH without_tenant AS MATERIALIZED (
    -- The coalesce has an index.
    SELECT {columns_for_reasons} FROM webhook_subscriptions s WHERE coalesce(s.tenant, '*') = '*' AND s.tenant IS NULL
)
SELECT e.id,
       CASE WHEN e.event_type = ANY (webhook_closed_types(e.tenant, e.event_type)) THEN 'private_type'
            WHEN s.wants_it AND (SELECT true FROM webhook_once_private_types p WHERE p.name = e.event_type)
            THEN 'private_type'
            WHEN s.was_off THEN 'turned_off'
            WHEN s.count > 0 THEN 'not_subscribed'
            ELSE 'no_endpoint' END
  FROM unnest(%(ids)s::uuid[], %(tenants)s::text[], %(types)s::text[], %(times)s::timestamptz[])
       AS e(id, tenant, event_type, created_at)
 CROSS JOIN LATERAL (
       SELECT count(*), bool_or(s.tenant = e.tenant AND e.event_type LIKE ANY ({patterns_in_force})) AS wants_it,
              bool_or(CASE WHEN s.was_off THEN fencepost_takes_type(s.event_type_patterns, e.event_type) END) AS was_off
         FROM (SELECT s.tenant, s.state, s.event_type_patterns,
                      coalesce((SELECT f.was -> 'patterns' = '[]'
                                  FROM jsonb_array_elements(s.former_types) WITH ORDINALITY AS f(was, place)
                                 WHERE (f.was -> 'until')::numeric > extract(epoch FROM e.created_at)
                                 ORDER BY f.place LIMIT 1),
                               s.state = 'off') AS was_off
                 FROM (SELECT {columns_for_reasons} FROM webhook_subscriptions s WHERE s.tenant IN (e.tenant, '*')
                       UNION ALL
                       SELECT * FROM without_tenant WHERE e.tenant IS NULL) s
                WHERE greatest(s.created_at, s.tenant_since) <= e.created_at
                  AND coalesce(s.removed_at, 'infinity') > e.created_at
                LIMIT CASE WHEN e.tenant IS NULL THEN 100 ELSE 1000 END) s) s
