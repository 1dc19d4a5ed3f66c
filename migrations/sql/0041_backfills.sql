-- The events that a backfill may send. Tests are addressed to one subscription, and alerts are Fencepost's own.
CREATE VIEW webhook_backfill_events AS
SELECT e.id, e.event_type, e.tenant, e.created_at
  FROM webhook_events e
 WHERE e.only_subscription_id IS NULL AND e.event_type NOT LIKE 'fencepost.%' AND e.erased_at IS NULL
   AND NOT EXISTS (SELECT FROM webhook_outbox o WHERE o.event_id = e.id)
   AND NOT EXISTS (SELECT FROM webhook_tenant_outbox o WHERE o.event_id = e.id)
   AND NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.event_id = e.id)
   AND NOT EXISTS (SELECT FROM webhook_tenants t WHERE t.id = e.tenant AND t.removed_at IS NOT NULL);
GRANT SELECT ON webhook_backfill_events TO fencepost_worker, fencepost_dashboard;

-- A backfill's batch locks this row, which needs the right to update something.
GRANT UPDATE (due_at) ON webhook_retention TO fencepost_worker;

-- A tenant's replays of the last hour.
CREATE INDEX webhook_operator_actions_replays ON webhook_operator_actions (tenant, created_at)
    WHERE tenant IS NOT NULL AND action IN ('delivery.replay', 'replay.start') AND outcome = 'done';

-- Also hides the two new filters from version 0.2.
CREATE OR REPLACE FUNCTION webhook_hide_bulk_action() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.scope IS NULL AND (
           NEW.tenant IS NOT NULL OR NEW.filter ?| ARRAY['tenant', 'ref_hash', 'failed_since', 'missed_since']
           OR EXISTS (SELECT FROM webhook_tenant_idempotency_keys k WHERE TG_OP = 'INSERT' AND k.key = NEW.filter #>> '{q,0}')) THEN
        -- Naming the tenant tells operators whose deliveries these are, also when they repeat an expired draft.
        NEW.scope := CASE WHEN NEW.tenant IS NULL THEN '{}' ELSE jsonb_build_object('tenant', ARRAY[NEW.tenant]) END || NEW.filter;
        NEW.filter := '{"q": ["(shown and run by newer versions of Fencepost)"]}';
    END IF;
    NEW.is_hidden := NEW.scope IS NOT NULL AND NEW.state = 'RUNNING';
    IF NEW.is_hidden THEN
        NEW.state := 'PAUSED';
    END IF;
    RETURN NEW;
END $$;
