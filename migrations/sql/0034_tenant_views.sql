-- A bound request runs the usual statements as fencepost_tenant, with these views first in its search_path. The role has
-- no rights on tables, so one without a view is an error rather than a leak. Without a tenant the views are empty.
-- A revision that adds a column for dashboards must also replace the view.
--
-- They are not security barriers. The planner pushes neither ORDER BY nor joins through a barrier, so a page of 50
-- deliveries would read and sort all of the tenant's: 3,226 blocks instead of 9 if it has a third of 100,000.
-- Barriers guard against hostile SQL, and tenants supply only values.

CREATE FUNCTION fencepost_tenant() RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE
    AS $$ SELECT nullif(nullif(current_setting('fencepost.tenant', true), ''), '*') $$;

-- VOLATILE, so that a check option sees a row that the same statement has just inserted.
CREATE FUNCTION fencepost_owns_subscription(uuid) RETURNS boolean
    LANGUAGE sql VOLATILE
    AS $$ SELECT EXISTS (SELECT FROM webhook_subscriptions WHERE id = $1 AND tenant = fencepost_tenant()) $$;
CREATE FUNCTION fencepost_owns_replay(uuid) RETURNS boolean
    LANGUAGE sql VOLATILE
    AS $$ SELECT EXISTS (SELECT FROM webhook_replays WHERE id = $1 AND tenant = fencepost_tenant()) $$;

-- The trail's view computes a column, so PostgreSQL cannot insert through it.
CREATE FUNCTION webhook_add_to_own_trail() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT d.id, NEW.seq, NEW.state, NEW.fencing_token, NEW.detail, NEW.created_at
      FROM webhook_deliveries d WHERE d.id = NEW.delivery_id AND d.tenant = fencepost_tenant();
    IF NOT FOUND THEN
        RAISE with_check_option_violation;
    END IF;
    RETURN NEW;
END $$;

-- Deliveries to '*' share the payload, and are not the tenant's to end.
CREATE FUNCTION webhook_keep_shared_payload() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF (SELECT bool_or(d.current_state <> 'DELIVERED' AND d.discarded_at IS NULL)
          FROM (SELECT * FROM webhook_deliveries WHERE event_id = NEW.id AND tenant IS NULL ORDER BY id FOR SHARE) d) THEN
        RAISE object_in_use USING MESSAGE = format('Event %s is still needed; nothing was erased. Try again later.', NEW.id);
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_add_to_own_trail(), webhook_keep_shared_payload() FROM PUBLIC;

-- A tenant's lists.
CREATE INDEX webhook_operator_actions_of_tenant ON webhook_operator_actions (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX webhook_replays_of_tenant ON webhook_replays (tenant, id) WHERE tenant IS NOT NULL;
CREATE INDEX webhook_discards_of_tenant ON webhook_discards (tenant, id) WHERE tenant IS NOT NULL;

CREATE TRIGGER webhook_events_shared BEFORE UPDATE OF erased_at ON webhook_events
    FOR EACH ROW WHEN (fencepost_tenant() IS NOT NULL) EXECUTE FUNCTION webhook_keep_shared_payload();

-- From here on, a name means the table until its view exists, and the view after that.
SELECT set_config('search_path', format('%I, %s', current_setting('fencepost.views'), current_setting('search_path')), true);

-- Rows that name their tenant.
CREATE VIEW webhook_tenants AS SELECT * FROM webhook_tenants WHERE id = fencepost_tenant();
DO $$
DECLARE
    name text;
BEGIN
    FOREACH name IN ARRAY '{webhook_subscriptions, webhook_deliveries, webhook_replays, webhook_discards, webhook_operator_actions,
                            webhook_tenant_tokens, webhook_api_tokens, webhook_reference_hashes, webhook_tenant_outbox,
                            webhook_tenant_idempotency_keys}'::text[] LOOP
        EXECUTE format('CREATE VIEW %1$I AS SELECT * FROM %1$I WHERE tenant = fencepost_tenant() WITH CHECK OPTION', name);
        EXECUTE format('ALTER VIEW %I ALTER COLUMN tenant SET DEFAULT fencepost_tenant()', name);
    END LOOP;
END $$;
CREATE VIEW webhook_outboxes AS SELECT * FROM webhook_outboxes WHERE tenant = fencepost_tenant();
CREATE VIEW webhook_idempotency_keys AS SELECT * FROM webhook_idempotency_keys WHERE false;
CREATE VIEW webhook_events AS
SELECT id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, erased_at, created_at, traceparent, tenant,
       (SELECT s.id FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id) AS only_subscription_id
  FROM webhook_events e WHERE tenant = fencepost_tenant();

-- Rows of its events and deliveries. A scalar subquery is one lookup per row; EXISTS could walk all that the tenant has.
CREATE VIEW webhook_payloads AS
SELECT * FROM webhook_payloads r WHERE (SELECT true FROM webhook_events e WHERE e.id = r.event_id);
CREATE VIEW webhook_references AS
SELECT * FROM webhook_references r WHERE (SELECT true FROM webhook_events e WHERE e.id = r.event_id);
CREATE VIEW webhook_responses AS
SELECT * FROM webhook_responses r WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = r.delivery_id);
CREATE VIEW webhook_fenced_writes AS
SELECT * FROM webhook_fenced_writes WHERE delivery_id IN (SELECT id FROM webhook_deliveries);
CREATE VIEW webhook_keyless_deliveries AS
SELECT * FROM webhook_keyless_deliveries WHERE delivery_id IN (SELECT id FROM webhook_deliveries);
CREATE VIEW webhook_refused_rows AS
SELECT * FROM webhook_refused_rows r
 WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = r.id) OR (SELECT true FROM webhook_events e WHERE e.id = r.id);

-- An operator's reason for a replay or discard may be about other tenants.
CREATE VIEW webhook_delivery_attempts AS
SELECT delivery_id, seq, state, worker_id, fencing_token, http_status_code, latency_ms, error_message, created_at, written_in,
       CASE WHEN state NOT IN ('REPLAYED', 'DISCARDED') THEN detail
            WHEN EXISTS (SELECT FROM webhook_replays r WHERE r.id = (detail ->> 'replay_id')::uuid) THEN detail
            WHEN (detail ->> 'operator', coalesce(detail ->> 'reason', '')) IN (
                 SELECT o.actor, coalesce(o.params ->> 'reason', '') FROM webhook_operator_actions o WHERE o.target = delivery_id::text
                 UNION ALL
                 SELECT r.started_by, r.reason FROM webhook_discards r) THEN detail - 'replay_id'
            ELSE '{"operator": "an operator"}' END AS detail
  FROM webhook_delivery_attempts a WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = a.delivery_id);
CREATE TRIGGER webhook_trail_own INSTEAD OF INSERT ON webhook_delivery_attempts
    FOR EACH ROW EXECUTE FUNCTION webhook_add_to_own_trail();

-- Rows of its subscriptions and replays. What happened before tenant_since is not the tenant's.
CREATE VIEW webhook_signing_secrets AS
SELECT * FROM webhook_signing_secrets WHERE fencepost_owns_subscription(subscription_id) WITH CHECK OPTION;
CREATE VIEW webhook_replay_parts AS
SELECT * FROM webhook_replay_parts
 WHERE subscription_id IN (SELECT id FROM webhook_subscriptions) AND fencepost_owns_replay(replay_id) WITH CHECK OPTION;
CREATE VIEW webhook_rollups AS
SELECT r.* FROM webhook_rollups r
  JOIN webhook_subscriptions s ON s.id = r.subscription_id AND (s.tenant_since IS NULL OR r.starts_at >= s.tenant_since);
CREATE VIEW webhook_rollup_sums AS
SELECT r.* FROM webhook_rollup_sums r
  JOIN webhook_subscriptions s ON s.id = r.subscription_id AND (s.tenant_since IS NULL OR r.starts_at >= s.tenant_since);
CREATE VIEW webhook_alerts AS
SELECT r.* FROM webhook_alerts r
  JOIN webhook_subscriptions s ON s.id = r.subscription_id AND (s.tenant_since IS NULL OR r.since >= s.tenant_since);
CREATE VIEW webhook_failing_subscriptions AS
SELECT subscription_id, greatest(since, (SELECT s.tenant_since FROM webhook_subscriptions s WHERE s.id = subscription_id)) AS since
  FROM webhook_failing_subscriptions WHERE subscription_id IN (SELECT id FROM webhook_subscriptions);
-- These counts cannot be split by time. Without them, pages count the dead letters themselves.
CREATE VIEW webhook_dead_groups AS
SELECT * FROM webhook_dead_groups
 WHERE subscription_id IN (SELECT id FROM webhook_subscriptions)
   AND NOT EXISTS (SELECT FROM webhook_subscriptions WHERE tenant_since IS NOT NULL);

-- What pages need to know about the installation. A timeline says whether any worker runs, but not which.
CREATE VIEW webhook_workers AS
SELECT NULL::text AS worker_id, NULL::text AS node, NULL::text AS trouble, state, started_at, beat_at FROM webhook_workers;
CREATE VIEW webhook_dead_groups_counted AS SELECT as_of FROM webhook_dead_groups_counted;
CREATE VIEW webhook_rollup_progress AS SELECT as_of, begun_at, summed_upto FROM webhook_rollup_progress;
CREATE VIEW webhook_reference_keys AS SELECT * FROM webhook_reference_keys;
CREATE VIEW fencepost_schema_version AS SELECT * FROM fencepost_schema_version;

DO $$ BEGIN EXECUTE format('GRANT SELECT ON ALL TABLES IN SCHEMA %I TO fencepost_tenant', current_setting('fencepost.views')); END $$;
GRANT INSERT, UPDATE ON webhook_subscriptions, webhook_signing_secrets, webhook_replays, webhook_discards TO fencepost_tenant;
GRANT INSERT ON webhook_delivery_attempts, webhook_operator_actions, webhook_replay_parts, webhook_tenant_tokens TO fencepost_tenant;
GRANT UPDATE (current_state, seq, max_attempts, budget_start, first_attempt_at, next_attempt_at, lane, expiries, dead_reason,
              dead_at, discarded_at, replay_id, moved_in, updated_at, is_ordered)
    ON webhook_deliveries TO fencepost_tenant;
GRANT UPDATE (erased_at) ON webhook_events TO fencepost_tenant;
GRANT UPDATE (revoked_at) ON webhook_tenant_tokens, webhook_api_tokens TO fencepost_tenant;
GRANT DELETE ON webhook_payloads, webhook_responses, webhook_failing_subscriptions TO fencepost_tenant;

-- Functions go around the views, so those that publish check fencepost.tenant themselves.
GRANT EXECUTE ON FUNCTION webhook_worker_keys, webhook_payload_keys, webhook_publish_test, webhook_publish_sealed_many_for
    TO fencepost_tenant;
