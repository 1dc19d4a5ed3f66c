-- Writes the demo's generated history, as the owner role, and follows its live outage.

-- name: find_down_endpoint_incident
SELECT e.incident_id FROM webhook_down_endpoints e JOIN webhook_subscriptions s ON s.id = e.subscription_id
 WHERE s.tenant = %(tenant)s AND e.probed_at > e.down_since

-- name: read_period_to_generate
-- Now, the start of the counts and the start of the events. Both follow the shop's newest event, so a second run
-- continues the first.
SELECT fencepost_now(), n.at, greatest(n.at, date_trunc('hour', fencepost_now() - %(length)s, 'UTC'))
  FROM coalesce((SELECT e.created_at FROM webhook_events e WHERE NOT {is_reserved_type(e.event_type)}
                  ORDER BY e.id DESC LIMIT 1), 'epoch') AS n(at)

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
-- Backdate the subscriptions and their tenants. Backdate the start of the statistics (webhook_rollup_progress) too,
-- so that workers count the generated trail, and give them a minute for that before they delete its oldest day.
WITH
retention AS (UPDATE webhook_retention SET due_at = fencepost_now() + interval '1 minute'),
subscriptions AS (
    UPDATE webhook_subscriptions s SET created_at = n.added_at
      FROM unnest(%(subs)s::uuid[], %(added_at)s::timestamptz[]) AS n(id, added_at)
     WHERE s.id = n.id AND s.created_at > n.added_at
    RETURNING s.tenant, s.created_at
),
tenants AS (
    UPDATE webhook_tenants t SET created_at = least(t.created_at, s.added_at)
      FROM (SELECT tenant, min(created_at) AS added_at FROM subscriptions GROUP BY tenant) s
     WHERE t.id = s.tenant
)
UPDATE webhook_rollup_progress SET begun_at = least(begun_at, %(since)s)

-- name: add_counts_before_history
-- Add them by month and by day, and those of the day on which the history starts also by hour.
-- All other figures of that time have expired.
WITH
expired AS (UPDATE webhook_rollup_progress SET expired_upto = greatest(expired_upto, %(since)s)),
by_slot AS (
    SELECT l.starts_at, l.minutes, w.tenant, w.id, l.slot::smallint, sum(c.arrived) AS arrived, sum(c.failed) AS failed
      FROM jsonb_to_recordset(%(counts)s) AS c(subscription_id uuid, at timestamptz, arrived int, failed int)
      JOIN webhook_subscriptions s ON s.id = c.subscription_id
     CROSS JOIN LATERAL (VALUES (s.tenant, s.id), ('', %(all)s)) AS w(tenant, id)
     CROSS JOIN LATERAL (
           VALUES (43200, date_trunc('year', c.at, 'UTC'), extract(month FROM c.at AT TIME ZONE 'UTC') - 1),
                  (1440, date_trunc('month', c.at, 'UTC'), extract(day FROM c.at AT TIME ZONE 'UTC') - 1),
                  (60, date_trunc('day', %(since)s, 'UTC'), extract(hour FROM c.at AT TIME ZONE 'UTC'))) AS l(minutes, starts_at, slot)
     WHERE c.at >= l.starts_at
     GROUP BY 1, 2, 3, 4, 5
),
running AS (
    SELECT s.*, ARRAY[sum(s.arrived) OVER so_far, sum(s.failed) OVER so_far, 0]::bigint[] AS totals
      FROM by_slot s
    WINDOW so_far AS (PARTITION BY s.minutes, s.starts_at, s.id ORDER BY s.slot)
)
SELECT webhook_add_outcomes(ARRAY(
    SELECT (r.starts_at, r.minutes, r.tenant, r.id,
            array_agg(r.slot ORDER BY r.slot), array_agg(r.totals ORDER BY r.slot))::webhook_outcomes
      FROM running r
     GROUP BY r.minutes, r.starts_at, r.tenant, r.id))
