ALTER TABLE webhook_incidents
    ADD COLUMN rests_since timestamptz,
    ADD COLUMN rests_until timestamptz,
    ADD COLUMN edited_at timestamptz,
    ADD COLUMN excused_at timestamptz;

CREATE OR REPLACE VIEW webhook_down_endpoints AS
SELECT i.subscription_id, i.id AS incident_id, i.down_since, i.probed_at
  FROM webhook_incidents i
 WHERE i.closed_at IS NULL AND i.down_since >= coalesce(i.resumed_at, '-infinity')
   AND CASE WHEN i.down_since = i.rests_since THEN i.rests_until > fencepost_now()
            ELSE i.down_since >= coalesce(i.last_success_at, '-infinity') END
   AND (SELECT s.retry_preset = 'three-days' AND s.ordered IS FALSE AND s.state = 'active' AND s.removed_at IS NULL
               AND (s.resumed_at > i.down_since) IS NOT TRUE
               AND (SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant) IS NULL
          FROM webhook_subscriptions s WHERE s.id = i.subscription_id);
