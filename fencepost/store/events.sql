-- Events and their payloads.

-- name: get_event
-- Fan-out deletes the outbox row in the statement that creates the deliveries.
SELECT e.id, e.event_type, e.content_type, e.payload_bytes, e.idempotency_key, e.node, e.sealed_by,
       e.only_subscription_id, e.traceparent, e.erased_at, e.created_at,
       NOT EXISTS (SELECT FROM webhook_outbox o WHERE o.event_id = e.id) AS is_fanned_out
  FROM webhook_events e
 WHERE e.id = %(id)s

-- name: read_payload
-- A payload is either sealed, or in the outbox until fan-out seals it.
SELECT e.event_type, e.content_type, e.erased_at, p.sealed, o.payload AS clear
  FROM webhook_events e
  LEFT JOIN webhook_payloads p ON p.event_id = e.id
  LEFT JOIN webhook_outbox o ON o.event_id = e.id
 WHERE e.id = %(id)s

-- name: erase_event
-- Locking the deliveries blocks new claims. One that was claimed just before shows up as leased.
WITH
found AS MATERIALIZED (
    SELECT e.id, e.erased_at, EXISTS (SELECT FROM webhook_outbox o WHERE o.event_id = e.id) AS is_waiting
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
answers AS (DELETE FROM webhook_responses r USING erased e, deliveries d WHERE r.delivery_id = d.id RETURNING r.delivery_id)
SELECT f.is_waiting, f.erased_at IS NOT NULL AS was_erased, EXISTS (SELECT FROM erased) AS is_erased,
       (SELECT count(*) FROM answers) AS answers
  FROM found f
