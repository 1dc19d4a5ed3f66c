-- For webhook_misdated_events. All other events of a period are found by their ids.
CREATE INDEX webhook_events_misdated ON webhook_events (created_at) WHERE fencepost_is_misdated(id, created_at);
