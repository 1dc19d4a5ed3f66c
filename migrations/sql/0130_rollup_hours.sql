-- Finds the subscriptions that had deliveries in an hour: split_by_subscription of statistics/counted.sql.
-- It is on an expression, so that no statement about one subscription's hours can prefer it to the primary key.
CREATE INDEX webhook_rollups_hours ON webhook_rollups (date_bin('1 hour', starts_at, 'epoch')) WHERE minutes = 60;
