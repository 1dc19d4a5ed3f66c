-- Who subscribes to an event type. A subscription that is paused or off still does.

-- name: closed_types_cte
-- The private types that each tenant does not get. Tenants with the same features share one lookup.
closed AS MATERIALIZED (SELECT n.features, webhook_closed_types(min(n.id)) AS types FROM webhook_tenants n GROUP BY n.features)

-- name: count_subscribers
-- Each distinct pattern is tried once against each type, however many subscriptions have it.
WITH {closed_types_cte},
alike AS MATERIALIZED (
    SELECT row_number() OVER () AS place, s.event_types, n.features, count(*) AS size
      FROM webhook_subscriptions s LEFT JOIN webhook_tenants n ON n.id = s.tenant
     WHERE s.removed_at IS NULL
     GROUP BY s.event_types, n.features
),
globs AS MATERIALIZED (
    SELECT g.glob, fencepost_patterns(ARRAY[g.glob]) AS patterns
      FROM (SELECT DISTINCT unnest(a.event_types) AS glob FROM alike a) g
),
taken AS MATERIALIZED (
    SELECT g.glob, t.name FROM globs g JOIN unnest(%(names)s::text[]) AS t(name) ON fencepost_takes_type(g.patterns, t.name)
)
SELECT m.name, sum(m.size)::bigint
  FROM (SELECT DISTINCT a.place, a.size, t.name
          FROM alike a
         CROSS JOIN unnest(a.event_types) AS own(glob)
          JOIN taken t USING (glob)
          LEFT JOIN closed c USING (features)
         WHERE (t.name = ANY (c.types)) IS NOT TRUE) m
 GROUP BY m.name

-- name: list_subscribers
WITH {closed_types_cte},
taking AS MATERIALIZED (
    SELECT ARRAY(SELECT g.glob
                   FROM (SELECT DISTINCT unnest(s.event_types) AS glob FROM webhook_subscriptions s WHERE s.removed_at IS NULL
                         OFFSET 0) g
                  WHERE fencepost_takes_type(fencepost_patterns(ARRAY[g.glob]), %(name)s)) AS globs
)
SELECT s.id, s.name, s.tenant, {subscription_state} AS state,
       ARRAY(SELECT own.glob FROM unnest(s.event_types) AS own(glob) WHERE own.glob = ANY (taking.globs)) AS patterns
  FROM (SELECT s.id, s.name, s.tenant, s.state, s.removed_at, s.event_types,
               lower(coalesce(n.name, n.id)) COLLATE "C" AS owner
          FROM webhook_subscriptions s
          LEFT JOIN webhook_tenants n ON n.id = s.tenant
          LEFT JOIN closed c USING (features)
         WHERE s.removed_at IS NULL AND s.event_types && (SELECT globs FROM taking)
           AND (%(name)s = ANY (c.types)) IS NOT TRUE
         ORDER BY owner NULLS FIRST, s.name, s.id
        OFFSET %(offset)s LIMIT %(limit)s) s
 CROSS JOIN taking
 ORDER BY s.owner NULLS FIRST, s.name, s.id
