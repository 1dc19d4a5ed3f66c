-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The settings that programs were given, for those that lack them. See fencepost/settings/choices.py.
--   value  the variable's text, "default", or just "set" for one that may hold a password
CREATE TABLE webhook_settings (
    name text NOT NULL,
    value text NOT NULL
);
ALTER TABLE ONLY webhook_settings
    ADD CONSTRAINT webhook_settings_pkey PRIMARY KEY (name);


-- The settings that a dashboard may choose. None of them makes a worker delete.
CREATE VIEW webhook_dashboard_settings AS
 SELECT name,
    value
   FROM webhook_settings
  WHERE (name <> ALL (ARRAY['outgoing_proxy'::text, 'outgoing_proxy_bypass'::text, 'smtp_url'::text, 'retention_days'::text, 'keep_responses'::text, 'rebuild_indexes'::text, 'deadline_seconds'::text, 'connect_seconds'::text, 'max_in_flight_per_subscription'::text, 'alert_emails'::text, 'dashboard_url'::text, 'portal_name'::text, 'portal_page'::text]))
  WITH CASCADED CHECK OPTION;
