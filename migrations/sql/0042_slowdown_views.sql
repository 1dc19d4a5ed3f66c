CREATE VIEW webhook_reported_slowdowns AS
SELECT r.subscription_id, greatest(r.since, s.tenant_since) AS since, r.share, r.error, r.status, r.has_retry_after, r.noted_at, r.beat_at
  FROM webhook_reported_slowdowns r JOIN webhook_subscriptions s ON s.id = r.subscription_id;
GRANT SELECT ON webhook_reported_slowdowns TO fencepost_tenant;
