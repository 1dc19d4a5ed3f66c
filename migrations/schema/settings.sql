-- Written by `make docs`, for reading. To change the schema, add a migration.

-- The settings that programs were given, for those that lack them. See fencepost/settings/choices.py.
--   value  the variable's text, "default", or just "set" for one that may hold a password
CREATE TABLE webhook_settings (
    name text NOT NULL,
    value text NOT NULL
);
ALTER TABLE ONLY webhook_settings
    ADD CONSTRAINT webhook_settings_pkey PRIMARY KEY (name);
GRANT SELECT ON TABLE webhook_settings TO fencepost_dashboard;
GRANT SELECT,INSERT ON TABLE webhook_settings TO fencepost_worker;
GRANT UPDATE (value)
    ON TABLE webhook_settings TO fencepost_worker;


-- The settings that a dashboard may choose. None of them makes a worker delete.
CREATE VIEW webhook_dashboard_settings AS
 SELECT name,
    value
   FROM webhook_settings
  WHERE (name <> ALL (ARRAY['outgoing_proxy'::text, 'outgoing_proxy_bypass'::text, 'smtp_url'::text, 'retention_days'::text, 'keep_responses'::text, 'rebuild_indexes'::text, 'deadline_seconds'::text, 'connect_seconds'::text, 'max_in_flight_per_subscription'::text, 'alert_emails'::text, 'dashboard_url'::text, 'portal_name'::text, 'portal_page'::text]))
  WITH CASCADED CHECK OPTION;
GRANT SELECT,INSERT ON TABLE webhook_dashboard_settings TO fencepost_dashboard;
GRANT UPDATE (value)
    ON TABLE webhook_dashboard_settings TO fencepost_dashboard;
