-- What filters and transformations read, and the transformed bodies that they store.

-- name: read_expression_inputs
SELECT i.id AS delivery_id, e.tenant, e.created_at, e.only_subscription_id IS NOT NULL AS is_for_one,
       coalesce(b.content_type, e.content_type) AS content_type, b.sealed
  FROM (SELECT unnest(%(ids)s::uuid[]) LIMIT (SELECT NULL::int)) AS i(id)
 CROSS JOIN LATERAL (SELECT d.event_id FROM webhook_deliveries d WHERE d.id = i.id OFFSET 0) d
 CROSS JOIN LATERAL (SELECT * FROM webhook_events e WHERE e.id = d.event_id OFFSET 0) e
  LEFT JOIN LATERAL (SELECT * FROM webhook_bodies b WHERE b.delivery_id = i.id OFFSET 0) b ON true;

-- name: store_transformed_bodies
-- A body is stored only if the fencing token is current.
-- Otherwise a stale worker could replace a body that another worker has sent.
INSERT INTO webhook_bodies (delivery_id, event_id, content_type, sealed)
SELECT i.id, l.event_id, i.content_type, i.sealed
  FROM (SELECT unnest(%(ids)s::uuid[]), unnest(%(workers)s::text[]), unnest(%(tokens)s::bigint[]),
               unnest(%(content_types)s::text[]), unnest(%(sealed)s::bytea[]) LIMIT (SELECT NULL::int))
       AS i(id, worker_id, token, content_type, sealed)
 CROSS JOIN LATERAL (
       SELECT d.event_id FROM webhook_deliveries d
        WHERE d.id = i.id
          AND (coalesce(d.worker_id, ''), d.fencing_token) = (i.worker_id, i.token)   -- guard: this lease
          FOR NO KEY UPDATE OF d SKIP LOCKED) l
    ON CONFLICT (delivery_id) DO UPDATE SET content_type = excluded.content_type, sealed = excluded.sealed
RETURNING delivery_id;

-- name: delete_transformed_bodies
DELETE FROM webhook_bodies b WHERE b.delivery_id = ANY (%(ids)s::uuid[]);

-- name: read_transformed_body
SELECT b.content_type, b.sealed FROM webhook_bodies b WHERE b.delivery_id = %(id)s;

-- name: list_filter_rejections
-- The subscriptions whose filters rejected an event,
-- except those that later got a delivery of the event from a backfill.
SELECT f.subscription_id, s.name, f.condition
  FROM webhook_filtered f
  JOIN webhook_subscriptions s ON s.id = f.subscription_id
 WHERE f.event_id = %(id)s
   AND NOT EXISTS (SELECT FROM webhook_deliveries d WHERE d.event_id = %(id)s AND d.subscription_id = f.subscription_id)
 ORDER BY f.subscription_id
 LIMIT %(limit)s;

-- name: read_recent_events_of_types
-- Sample events to try a filter or transformation on.
-- Event types are not indexed, so only the newest events are searched.
SELECT *
  FROM (SELECT e.id, e.event_type, e.tenant, e.created_at, e.content_type, p.sealed
          FROM (SELECT * FROM (SELECT * FROM webhook_events e WHERE {tenant_condition} ORDER BY e.id DESC LIMIT %(searched)s) e
                 WHERE e.only_subscription_id IS NULL AND e.erased_at IS NULL AND {no_tenant_condition}
                   AND e.event_type <> ALL ((SELECT webhook_closed_types(%(tenant)s))::text[])
                   AND fencepost_takes_type(%(patterns)s::text[], e.event_type)
                OFFSET 0) e
         CROSS JOIN LATERAL (SELECT p.sealed FROM webhook_payloads p WHERE p.event_id = e.id OFFSET 0) p
         WHERE p.sealed IS NOT NULL   -- a tenant's view blanks a payload that is withheld
         LIMIT %(limit)s) e
 ORDER BY e.id DESC;
