-- Statistics count deliveries from indexes, and subtract these.
CREATE INDEX webhook_deliveries_own ON webhook_deliveries (id) WHERE event_type LIKE 'fencepost.%';
