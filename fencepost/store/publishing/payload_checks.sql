-- The queue of events whose payloads are to be checked against their types' schemas.

-- name: claim_events_for_schema_check
-- If this worker dies, another worker takes the events a minute later. Checking an event twice does no harm.
WITH
due AS MATERIALIZED (
    SELECT u.event_id FROM webhook_unchecked_events u
     WHERE u.due_at <= (SELECT fencepost_now()) AND u.is_slow = %(is_slow)s
     ORDER BY u.event_id LIMIT %(batch)s
       FOR UPDATE SKIP LOCKED
),
taken AS (
    UPDATE webhook_unchecked_events u SET due_at = fencepost_now() + interval '1 minute'
     WHERE u.event_id = ANY (ARRAY(SELECT event_id FROM due))
)
SELECT e.id, e.event_type, e.tenant, e.created_at, e.content_type,
       (SELECT p.sealed FROM webhook_payloads p WHERE p.event_id = e.id)
  FROM due d
 CROSS JOIN LATERAL (SELECT * FROM webhook_events e WHERE e.id = d.event_id OFFSET 0) e;

-- name: requeue_as_slow_checks
UPDATE webhook_unchecked_events u SET is_slow = true, due_at = fencepost_now() WHERE u.event_id = ANY (%(ids)s::uuid[]);

-- name: read_payload_schemas
SELECT t.name, t.schema::text FROM webhook_event_types t
 WHERE t.name = ANY (%(types)s::text[]) AND t.validation <> 'off';

-- name: read_schemas_to_enforce
-- An event that has passed the background check is never checked again, so a later schema does not stop it.
-- The relay checks every row. A producer that encrypts may have checked, but only against the schema of that time.
SELECT i.id, t.schema::text
  FROM (SELECT unnest(%(ids)s::uuid[]) LIMIT (SELECT NULL::int)) AS i(id)
 CROSS JOIN LATERAL (SELECT e.event_type, e.sealed_by, e.created_at FROM webhook_events e WHERE e.id = i.id OFFSET 0) e
 CROSS JOIN LATERAL (SELECT t.schema, t.validation, t.updated_at FROM webhook_event_types t
                      WHERE t.name = e.event_type COLLATE "C" OFFSET 0) t
  LEFT JOIN LATERAL (SELECT f.created_at FROM webhook_schema_findings f WHERE f.event_id = i.id OFFSET 0) f ON true
 WHERE t.validation = 'refuse'
   AND (f.created_at IS NOT NULL OR (SELECT true FROM webhook_unchecked_events u WHERE u.event_id = i.id))
   AND CASE e.sealed_by WHEN 'relay' THEN false
            WHEN 'producer' THEN t.updated_at <= e.created_at OR t.updated_at > f.created_at
            ELSE true END;

-- name: finish_payload_checks
WITH done AS (DELETE FROM webhook_unchecked_events u WHERE u.event_id = ANY (%(ids)s::uuid[]) RETURNING u.event_id)
INSERT INTO webhook_schema_findings (event_id, event_type, message)
SELECT i.* FROM unnest(%(ids)s::uuid[], %(types)s::text[], %(messages)s::text[]) AS i(id, event_type, message)
 WHERE i.message IS NOT NULL AND i.id IN (SELECT event_id FROM done)
    ON CONFLICT DO NOTHING;
