-- The pauses and failures that customers have been told of. A row lasts as long as its cause, so each is told once.
CREATE TABLE webhook_notices (
    subscription_id uuid NOT NULL,
    kind            text NOT NULL,   -- 'paused' or 'failing'
    since           timestamptz NOT NULL,
    PRIMARY KEY (subscription_id, kind)
);
GRANT SELECT, INSERT, DELETE ON webhook_notices TO fencepost_worker;

-- An upgrade must not announce old pauses.
INSERT INTO webhook_notices
SELECT id, 'paused', paused_at FROM webhook_subscriptions
 WHERE state = 'paused' AND removed_at IS NULL AND tenant <> '*' AND paused_at IS NOT NULL;

-- Like webhook_publish_own, but each event goes to one subscription of a tenant.
CREATE FUNCTION webhook_publish_notices(
    event_ids uuid[], event_types text[], payload_bytes integer[], key_ids text[], sealed bytea[], subscriptions uuid[],
    at_node text)
RETURNS void
    LANGUAGE sql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
    WITH
    i AS MATERIALIZED (
        SELECT i.*, s.tenant, fencepost_now() AS now
          FROM unnest(event_ids, event_types, payload_bytes, key_ids, sealed, subscriptions)
               AS i(id, event_type, bytes, key_id, sealed, subscription)
          JOIN webhook_subscriptions s ON s.id = i.subscription AND s.tenant <> '*' AND s.removed_at IS NULL
         WHERE i.event_type LIKE 'fencepost.endpoint.%'
    ),
    events AS (
        INSERT INTO webhook_events
               (id, event_type, content_type, payload_bytes, node, sealed_by, only_subscription_id, tenant, created_at)
        SELECT i.id, i.event_type, 'application/json', i.bytes, at_node, 'producer', i.subscription, i.tenant, i.now FROM i
    ),
    payloads AS (INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT i.id, i.key_id, i.sealed FROM i)
    INSERT INTO webhook_tenant_outbox (event_id, tenant, created_at) SELECT i.id, i.tenant, i.now FROM i ORDER BY i.id
    $$;
REVOKE ALL ON FUNCTION webhook_publish_notices FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_publish_notices TO fencepost_worker;
