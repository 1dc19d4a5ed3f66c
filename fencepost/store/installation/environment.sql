-- Which environments (values of FENCEPOST_ENVIRONMENT) may send from this database.

-- name: record_environment_if_accepted
SELECT webhook_join_environment(%(name)s)

-- name: read_accepted_environments
SELECT %(name)s::text AS name, e.names, e.is_detached, is_restored, e.is_accepted AND NOT is_restored AS is_accepted,
       e.held AS wrong_environments, e.is_sending AND NOT is_restored AS is_sending
  FROM webhook_read_environment(%(name)s, %(silence)s) e
 CROSS JOIN webhook_is_restored() is_restored

-- name: is_unconfirmed_copy
SELECT webhook_is_restored()

-- name: list_stored_names
SELECT unnest(array_remove(names, '')) FROM {schema}.webhook_environment

-- name: judge_name
SELECT webhook_accepts_environment(%(name)s) AS is_accepted, is_detached FROM webhook_environment

-- name: draw_origin_if_missing
-- A database that logical replication has filled has none.
DO $$ BEGIN IF webhook_read_origin() IS NULL THEN REFRESH MATERIALIZED VIEW webhook_origin; END IF; END $$

-- name: accept_environment
-- A name takes the place of none, or else a worker without one would send from a clone.
UPDATE webhook_environment e
   SET names = CASE WHEN %(is_only)s THEN '{}' ELSE array_remove(array_remove(e.names, ''), %(name)s) END || %(name)s::text,
       origin = webhook_read_origin(),
       database_oid = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())

-- name: count_subscriptions_and_unsent
SELECT (SELECT count(*) FROM webhook_subscriptions WHERE removed_at IS NULL) AS subscriptions,
       (SELECT count(*) FROM webhook_tenant_outbox) AS events,
       (SELECT count(*) FROM webhook_deliveries WHERE worker_id IS NULL AND next_attempt_at IS NOT NULL)
       + (SELECT count(*) FROM webhook_deliveries WHERE worker_id IS NOT NULL) AS deliveries,
       (SELECT count(*) FROM webhook_mail WHERE next_attempt_at IS NOT NULL) AS mails

-- name: isolate_cloned_database
-- Stops a clone of the database from contacting customers.
-- Its subscriptions are removed instead of paused, because one click would undo a pause.
-- Workers then move their waiting deliveries to the DLQ.
UPDATE webhook_subscriptions
   SET removed_at = fencepost_now(), config_version = config_version + 1, updated_at = fencepost_now()
 WHERE removed_at IS NULL;
DELETE FROM webhook_signing_secrets;
UPDATE webhook_tenants SET contacts = DEFAULT, portal_contacts = DEFAULT WHERE contacts <> '{}' OR portal_contacts <> '{}';
DELETE FROM webhook_sources;
DELETE FROM webhook_mail;
DELETE FROM webhook_settings
 WHERE name IN ('outgoing_proxy', 'outgoing_proxy_bypass', 'smtp_url', 'alert_emails', 'dashboard_url', 'portal_page');
DELETE FROM webhook_alerts WHERE closed_at IS NULL;
UPDATE webhook_alerts_evaluated SET at = NULL;
DELETE FROM webhook_workers;
UPDATE webhook_environment SET is_detached = true
