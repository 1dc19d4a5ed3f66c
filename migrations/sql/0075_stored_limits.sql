UPDATE webhook_subscriptions SET max_in_flight = nullif(abs(max_in_flight), 0) WHERE max_in_flight <= 0;
-- These are no edits for which a node of a fleet must wait: it has converted its own copies.
DELETE FROM webhook_new_edits WHERE made_in = pg_current_xact_id();

UPDATE webhook_subscriptions SET needs_revision = '0073' WHERE oauth2 ?| '{resource, parameters}';
