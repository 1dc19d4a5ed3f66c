-- Tenants do not learn about workers, producers, fencing, keys, addresses or operators. This is what views can hide; the
-- rest is in fencepost_pause_reason and the "columns" of store/deliveries.sql.
DROP VIEW webhook_delivery_attempts, webhook_fenced_writes, webhook_keyless_deliveries, webhook_refused_rows,
          webhook_payloads, webhook_references, webhook_events, webhook_tenants, webhook_alerts;

CREATE VIEW webhook_fenced_writes AS SELECT * FROM webhook_fenced_writes WHERE false;
CREATE VIEW webhook_keyless_deliveries AS SELECT * FROM webhook_keyless_deliveries WHERE false;
CREATE VIEW webhook_refused_rows AS SELECT * FROM webhook_refused_rows WHERE false;

CREATE VIEW webhook_tenants AS
SELECT id, max_in_flight, rate_limit_per_second, paused_at, resumed_at, removed_at, erased_at, created_at,
       CASE WHEN paused_reason IS NOT NULL THEN 'paused by an operator' END AS paused_reason
  FROM webhook_tenants WHERE id = fencepost_tenant();

CREATE VIEW webhook_alerts AS
SELECT r.id, r.kind, r.subscription_id, r.value, r.since, r.seen_at, r.opened_at, r.closed_at,
       CASE WHEN r.kind = 'subscription.paused' THEN fencepost_pause_reason(s.id, r.note) ELSE r.note END AS note
  FROM webhook_alerts r
  JOIN webhook_subscriptions s ON s.id = r.subscription_id AND (s.tenant_since IS NULL OR r.since >= s.tenant_since);

CREATE VIEW webhook_events AS
SELECT id, event_type, content_type, payload_bytes, idempotency_key, '' AS node, sealed_by, erased_at, created_at, traceparent, tenant,
       (SELECT s.id FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id) AS only_subscription_id
  FROM webhook_events e WHERE tenant = fencepost_tenant();
CREATE VIEW webhook_payloads AS
SELECT * FROM webhook_payloads r WHERE (SELECT true FROM webhook_events e WHERE e.id = r.event_id);
CREATE VIEW webhook_references AS
SELECT * FROM webhook_references r WHERE (SELECT true FROM webhook_events e WHERE e.id = r.event_id);

-- Messages and details pass only if they are listed here, so what a later worker adds stays hidden.
CREATE VIEW webhook_delivery_attempts AS
SELECT delivery_id, seq, state, NULL::text AS worker_id, NULL::bigint AS fencing_token, http_status_code, latency_ms, created_at, written_in,
       detail ->> 'ip' AS address,      -- never shown: it decides whether the tenant may read the answer
       CASE WHEN state <> 'FAILED' THEN NULL
            WHEN http_status_code IS NOT NULL THEN split_part(split_part(error_message, ';', 1), ' to ', 1)
            WHEN detail ->> 'class' = 'connect' THEN substring(error_message FROM '^\S+ port \d+: (.*)')
            WHEN error_message ~ '^(the certificate is not valid|not an HTTP answer|the (total deadline|time to connect) passed)'
                 THEN error_message END AS error_message,
       CASE WHEN state = 'DLQ' THEN jsonb_build_object('reason', split_part(detail ->> 'reason', ':', 1))
            WHEN error_message ~ '^(lease lost|the worker stopped)' THEN '{"class": "local_error"}'
            WHEN state NOT IN ('REPLAYED', 'DISCARDED') THEN (
                 SELECT jsonb_object_agg(key, value) FROM jsonb_each(detail)
                  WHERE key = ANY ('{attempt, url, class, reason, delay_ms, due_at, waited_for, tenant_wait, published_at,
                                     reused, dns_ms, connect_ms, tls_ms, first_byte_ms}'))
            -- Names and reasons are the tenant's own if its audit log has the action.
            WHEN detail ->> 'operator' IN (SELECT o.actor FROM webhook_operator_actions o
                                            WHERE o.target = detail ->> 'replay_id' AND o.outcome = 'done') THEN detail
            WHEN (detail ->> 'operator', coalesce(detail ->> 'reason', '')) IN (
                 SELECT o.actor, coalesce(o.params ->> 'reason', '') FROM webhook_operator_actions o WHERE o.target = delivery_id::text
                 UNION ALL
                 SELECT o.actor, r.reason FROM webhook_discards r JOIN webhook_operator_actions o ON o.target = r.id::text)
                 THEN detail - 'replay_id'
            ELSE '{"operator": "an operator"}' END AS detail
  FROM webhook_delivery_attempts a WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = a.delivery_id);
CREATE TRIGGER webhook_trail_own INSTEAD OF INSERT ON webhook_delivery_attempts
    FOR EACH ROW EXECUTE FUNCTION webhook_add_to_own_trail();

GRANT SELECT ON webhook_delivery_attempts, webhook_fenced_writes, webhook_keyless_deliveries, webhook_refused_rows,
                webhook_payloads, webhook_references, webhook_events, webhook_tenants, webhook_alerts TO fencepost_tenant;
GRANT INSERT ON webhook_delivery_attempts TO fencepost_tenant;
GRANT UPDATE (erased_at) ON webhook_events TO fencepost_tenant;
GRANT DELETE ON webhook_payloads TO fencepost_tenant;
