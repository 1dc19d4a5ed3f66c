-- Whoever waits for this step while it holds a table that the step needs makes the attempt fail. So each kind of program is
-- stopped at the first thing that it takes, and then all busy tables are locked at once.

-- A fan-out of 0.8.0 that cannot write goes back to polling this view. Altering nothing locks it without its tables.
SELECT pg_advisory_xact_lock(hashtextextended('webhook_fan_out', 0));
ALTER VIEW webhook_outboxes RESET (check_option);
SELECT pg_sleep(0.2);

-- A claim begins with these.
LOCK webhook_refused_rows;

-- A publish reads the settings first, and the library may read the workers' keys before that. One that waited later, with
-- an event written, could be ended as a deadlock.
LOCK webhook_workers, webhook_publish_settings;

ALTER VIEW webhook_down_endpoints RESET (check_option);
LOCK webhook_subscriptions, webhook_tenants, webhook_events, webhook_outbox, webhook_tenant_outbox, webhook_idempotency_keys,
     webhook_retention;
