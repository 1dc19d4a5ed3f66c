-- Writes the demo's generated history, as the owner role, and follows its live outage.

-- name: find_down_endpoint_incident
SELECT e.incident_id FROM webhook_down_endpoints e JOIN webhook_subscriptions s ON s.id = e.subscription_id
 WHERE s.tenant = %(tenant)s AND e.probed_at > e.down_since

-- name: read_period_to_generate
-- The period to fill with history. It starts after the newest event, so a second run continues the first.
SELECT fencepost_now(),
       greatest(fencepost_now() - %(length)s, (SELECT e.created_at FROM webhook_events e ORDER BY e.id DESC LIMIT 1))

-- name: allow_inserting_finished_deliveries
-- With this setting, the trigger that guards the states lets the owner insert deliveries in a finished state.
SELECT set_config('fencepost.demo', 'on', true)

-- name: copy_events
COPY webhook_events (id, event_type, content_type, payload_bytes, node, sealed_by, created_at, tenant) FROM STDIN

-- name: copy_payloads
COPY webhook_payloads (event_id, key_id, sealed) FROM STDIN

-- name: copy_references
COPY webhook_references (event_id, sealed) FROM STDIN

-- name: copy_deliveries
COPY webhook_deliveries (id, event_id, subscription_id, event_type, tenant,
                         current_state, seq, attempt_count, fencing_token,
                         max_attempts, first_attempt_at, next_attempt_at, last_status, last_error, dead_reason, dead_at,
                         created_at, updated_at) FROM STDIN

-- name: copy_trail
COPY webhook_delivery_attempts (delivery_id, seq, state, created_at, worker_id, fencing_token, detail, http_status_code,
                                latency_ms, error_message) FROM STDIN

-- name: copy_responses
COPY webhook_responses (delivery_id, attempt, sealed, created_at) FROM STDIN

-- name: backdate_to_history_start
-- Backdate the subscriptions, the tenants and the start of the statistics (webhook_rollup_progress) to the start of
-- the history, so that workers count the generated trail in the statistics.
WITH
subscriptions AS (
    UPDATE webhook_subscriptions s SET created_at = %(since)s WHERE s.id = ANY (%(subs)s) AND s.created_at > %(since)s
    RETURNING s.tenant
),
tenants AS (
    UPDATE webhook_tenants t SET created_at = least(t.created_at, %(since)s)
     WHERE t.id IN (SELECT s.tenant FROM subscriptions s)
)
UPDATE webhook_rollup_progress SET begun_at = least(begun_at, %(since)s)
