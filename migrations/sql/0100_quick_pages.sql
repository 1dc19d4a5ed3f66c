-- Null in a group that a worker of 0.4.0 has added.
ALTER TABLE webhook_dead_groups ADD COLUMN first_at timestamptz, ADD COLUMN last_at timestamptz;

-- The counts of the last hour and day.
CREATE INDEX webhook_fenced_writes_noted ON webhook_fenced_writes (noted_at);
