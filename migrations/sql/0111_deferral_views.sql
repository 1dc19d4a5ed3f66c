-- Other views depend on the first two, so they are replaced in place. Tables are named with their schema.
DO $$
BEGIN
    EXECUTE format('CREATE OR REPLACE VIEW webhook_deliveries AS SELECT * FROM %I.webhook_deliveries
                     WHERE tenant = fencepost_tenant() WITH CHECK OPTION', (current_schemas(false))[2]);
    EXECUTE format('CREATE OR REPLACE VIEW webhook_incidents AS SELECT * FROM %I.webhook_incidents i
                     WHERE i.tenant = fencepost_tenant()', (current_schemas(false))[2]);
    EXECUTE format('CREATE VIEW webhook_down_endpoints AS
                    SELECT e.subscription_id, e.incident_id, e.down_since, e.probed_at FROM %I.webhook_down_endpoints e
                     WHERE (SELECT true FROM webhook_incidents i WHERE i.id = e.incident_id)', (current_schemas(false))[2]);
    EXECUTE format('CREATE OR REPLACE VIEW webhook_published_events AS SELECT * FROM %I.webhook_published_events e
                     WHERE e.tenant = fencepost_tenant()
                       AND (e.only_subscription_id IS NULL
                            OR (SELECT true FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id))',
                   (current_schemas(false))[2]);
END $$;

-- Tenants see what a replayed or discarded delivery had waited for, and that a retry was brought forward.
DO $$
BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_delivery_attempts AS
        SELECT delivery_id, seq, state, NULL::text AS worker_id, NULL::bigint AS fencing_token, http_status_code, latency_ms, created_at, written_in,
               detail ->> 'ip' AS address,      -- never shown: it decides whether the tenant may read the answer
               CASE WHEN (detail ? 'code') IS NOT TRUE THEN fencepost_summary_without_code(state, http_status_code, detail ->> 'class', error_message)
                    WHEN state <> 'FAILED' THEN NULL
                    WHEN detail ->> 'code' IN ('status', 'certificate_invalid', 'client_certificate', 'not_http', 'deadline', 'token_refused',
                                               'filter_failed', 'transform_failed') THEN error_message
                    ELSE detail ->> 'summary' END AS error_message,
               CASE WHEN state = 'DISCARDED' AND detail ? 'condition' THEN jsonb_build_object('condition', detail -> 'condition')
                    WHEN state = 'DLQ' THEN jsonb_build_object('reason', split_part(detail ->> 'reason', ':', 1))
                    WHEN coalesce(detail ->> 'code' = 'aborted', error_message ~ '^(lease lost|the worker stopped)')   -- older rows have no code
                         THEN '{"class": "local_error"}'
                    WHEN state NOT IN ('REPLAYED', 'DISCARDED') THEN (
                         SELECT jsonb_object_agg(key, value) FROM jsonb_each(detail)
                          WHERE key = ANY ('{attempt, method, url, class, reason, delay_ms, due_at, waited_for, tenant_wait, published_at,
                                             reused, dns_ms, connect_ms, tls_ms, first_byte_ms}'))
                    -- Names and reasons are the tenant's own if its audit log has the action.
                    WHEN detail ->> 'operator' IN (SELECT o.actor FROM webhook_operator_actions o
                                                    WHERE o.target = detail ->> 'replay_id' AND o.outcome = 'done') THEN detail
                    WHEN (detail ->> 'operator', coalesce(detail ->> 'reason', '')) IN (
                         SELECT o.actor, coalesce(o.params ->> 'reason', '') FROM webhook_operator_actions o WHERE o.target = delivery_id::text
                         UNION ALL
                         SELECT o.actor, r.reason FROM webhook_discards r JOIN webhook_operator_actions o ON o.target = r.id::text)
                         THEN detail - 'replay_id'
                    WHEN detail @> '{"operator": "a worker", "reason": "the endpoint is back"}'
                         THEN detail || '{"operator": "an operator"}'
                    ELSE jsonb_strip_nulls(jsonb_build_object('operator', 'an operator', 'waited_for', detail -> 'waited_for'))
               END AS detail
          FROM %1$I.webhook_delivery_attempts a WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = a.delivery_id)
        $view$, (current_schemas(false))[2]);
END $$;
