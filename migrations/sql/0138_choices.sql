CREATE TABLE webhook_settings (
    name text CONSTRAINT webhook_settings_pkey PRIMARY KEY,
    value text NOT NULL
);

CREATE VIEW webhook_dashboard_settings AS
SELECT name, value FROM webhook_settings
 WHERE name NOT IN ('outgoing_proxy', 'outgoing_proxy_bypass', 'smtp_url', 'retention_days', 'keep_responses',
                    'rebuild_indexes', 'deadline_seconds', 'connect_seconds', 'max_in_flight_per_subscription',
                    'alert_emails', 'dashboard_url', 'portal_name', 'portal_page')
  WITH CHECK OPTION;

-- The period with which a worker last deleted.
INSERT INTO webhook_settings
SELECT 'retention_days', ceil(extract(epoch FROM keep) / 86400)::int::text FROM webhook_retention WHERE keep <> '30 days';

-- Workers reported the names on their requests, where those were not the defaults. The latest workers count, even while
-- they are all down. A prefix implies the user agent "Webhooks".
INSERT INTO webhook_settings
SELECT DISTINCT ON (c.key) c.key, c.value
  FROM webhook_workers w
 CROSS JOIN LATERAL jsonb_each_text(w.conventions || jsonb_build_object('smtp_url', CASE WHEN w.sends_mail THEN 'set' END)) c
 WHERE w.beat_at > (SELECT max(beat_at) FROM webhook_workers) - interval '1 minute'
   AND c.key IN ('header_prefix', 'event_type_header', 'user_agent', 'smtp_url') AND c.value IS NOT NULL
   AND NOT (c.key = 'user_agent' AND c.value = 'Webhooks' AND w.conventions ? 'header_prefix')
 ORDER BY c.key, w.started_at DESC;

-- The latest answers came through a proxy.
INSERT INTO webhook_settings
SELECT 'outgoing_proxy', 'set' FROM webhook_routes
 WHERE name = 'proxy' AND answered_at > (SELECT max(answered_at) FROM webhook_routes) - interval '1 minute';
