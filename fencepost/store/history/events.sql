-- Events, their payloads and their references.

-- name: event_columns
-- An event is fanned out exactly if it has no outbox row:
-- the fan-out deletes that row in the statement that creates the deliveries.
e.id, e.event_type, e.content_type, e.payload_bytes, e.idempotency_key, e.node, e.sealed_by,
e.only_subscription_id, e.traceparent, e.tracestate, e.erased_at, e.created_at, e.tenant,
(SELECT true FROM webhook_tenant_outbox o WHERE o.event_id = e.id LIMIT 1) IS NULL AS is_fanned_out

-- name: get_event
SELECT {event_columns} FROM webhook_events e WHERE e.id = %(id)s

-- name: read_relayed_at
SELECT relayed_at FROM webhook_events WHERE id = %(id)s

-- name: read_payload
-- A payload is either sealed, or in the outbox until fan-out seals it. A tenant's views blank one that is withheld.
SELECT e.event_type, e.content_type, p.sealed, o.payload AS clear,
       coalesce(p.event_id, o.event_id) IS NOT NULL AND current_setting('fencepost.tenant', true) <> '' AS may_be_withheld
  FROM webhook_events e
  LEFT JOIN webhook_payloads p ON p.event_id = e.id
  LEFT JOIN webhook_tenant_outbox o ON o.event_id = e.id
 WHERE e.id = %(id)s

-- name: explain_unreadable_payload
SELECT e.erased_at IS NOT NULL AS is_erased,
       coalesce(p.event_id, o.event_id) IS NOT NULL AND p.sealed IS NULL AND o.payload IS NULL AS is_withheld
  FROM webhook_events e
  LEFT JOIN webhook_payloads p ON p.event_id = e.id
  LEFT JOIN webhook_tenant_outbox o ON o.event_id = e.id
 WHERE e.id = %(id)s

-- name: erase_event
-- Lock the event's deliveries, so that no worker can claim one during the erasure.
-- One that was claimed just before shows up as leased. A trigger deletes the event's references.
WITH
found AS MATERIALIZED (
    SELECT e.id, e.erased_at, EXISTS (SELECT FROM webhook_tenant_outbox o WHERE o.event_id = e.id) AS is_waiting
      FROM webhook_events e
     WHERE e.id = %(id)s
),
deliveries AS MATERIALIZED (
    SELECT d.id, d.worker_id FROM webhook_deliveries d WHERE d.event_id = %(id)s ORDER BY d.id FOR NO KEY UPDATE
),
erased AS (
    UPDATE webhook_events e
       SET erased_at = fencepost_now()
      FROM found f
     WHERE e.id = f.id
       AND e.erased_at IS NULL                                                   -- guard: erased once
       AND NOT f.is_waiting                                                      -- guard: fan-out has sealed it
       AND NOT EXISTS (SELECT FROM deliveries d WHERE d.worker_id IS NOT NULL)   -- guard: nobody is sending it
    RETURNING e.id
),
payload AS (DELETE FROM webhook_payloads p USING erased e WHERE p.event_id = e.id),
answers AS (
    DELETE FROM webhook_responses r USING erased e, deliveries d WHERE r.delivery_id = d.id RETURNING r.delivery_id
)
SELECT f.is_waiting, f.erased_at IS NOT NULL AS was_erased, EXISTS (SELECT FROM erased) AS is_erased,
       (SELECT count(*) FROM answers) AS answers
  FROM found f

-- name: read_payload_check_failure
SELECT f.message FROM webhook_schema_findings f WHERE f.event_id = %(id)s

-- name: list_payload_check_failures
-- BETWEEN instead of = keeps the planner from scanning the primary key.
SELECT f.event_id, f.message, f.created_at
  FROM webhook_schema_findings f
 WHERE f.event_type BETWEEN %(type)s AND %(type)s
 ORDER BY f.event_type DESC, f.event_id DESC
 LIMIT %(limit)s

-- name: read_refs
SELECT r.event_id, r.clear, r.sealed FROM webhook_references r WHERE r.event_id = %(id)s

-- name: read_stored_refs
SELECT r.event_id, r.clear, r.sealed FROM webhook_references r WHERE r.event_id = ANY (%(ids)s::uuid[])

-- name: read_refs_and_idempotency_keys
SELECT e.id AS event_id, r.clear, r.sealed, e.idempotency_key
  FROM webhook_events e
  LEFT JOIN LATERAL (SELECT r.clear, r.sealed FROM webhook_references r WHERE r.event_id = e.id LIMIT 1) r ON true
 WHERE e.id = ANY (%(ids)s::uuid[])

-- name: read_refs_in_outbox
SELECT r.event_id, r.clear, r.sealed
  FROM webhook_references r
 WHERE r.event_id = ANY (ARRAY(SELECT o.event_id FROM webhook_tenant_outbox o
                                WHERE %(tenant)s::text IS NULL OR o.tenant = %(tenant)s
                                ORDER BY o.id DESC LIMIT %(maximum)s))

-- name: read_refs_to_index
-- Reads the given events' references, plus a batch of those that could not be indexed for lack of their encryption key.
-- That batch is locked, so that erasing an event cannot delete its references before their hashes are stored.
WITH missed AS MATERIALIZED (
    SELECT r.event_id FROM webhook_references r WHERE r.retry_at <= (SELECT fencepost_now())
     ORDER BY r.retry_at LIMIT %(batch)s FOR NO KEY UPDATE SKIP LOCKED
)
SELECT r.event_id, r.clear, r.sealed, r.retry_at IS NOT NULL AS was_missed
  FROM webhook_references r
 WHERE r.event_id = ANY (%(ids)s::uuid[] || ARRAY(SELECT event_id FROM missed))

-- name: index_refs_for_search
SELECT webhook_index_references(%(hash_key)s, %(changed_refs)s, %(sealed_refs)s,
                                %(missed_refs)s, %(hashed_ids)s, %(hashes)s)

-- name: arrange_ref_buckets
SELECT webhook_arrange_buckets()

-- name: read_ref_hash_keys
SELECT id, sealed FROM webhook_reference_keys ORDER BY id

-- name: add_ref_hash_key
INSERT INTO webhook_reference_keys (id, sealed) VALUES (%(id)s, %(sealed)s)
