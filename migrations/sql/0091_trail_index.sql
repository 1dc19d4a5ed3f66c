DROP INDEX webhook_delivery_attempts_written;

-- For the rollups and the live pages. This attaches the partitions' indexes.
CREATE INDEX webhook_delivery_attempts_written ON webhook_delivery_attempts (written_in);
