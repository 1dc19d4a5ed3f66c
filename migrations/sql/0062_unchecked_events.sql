-- The fan-out only queues a schema check, since a payload can make it slow. Taking a row moves its due time ahead.
CREATE TABLE webhook_unchecked_events (
    event_id uuid PRIMARY KEY CONSTRAINT unchecked_event REFERENCES webhook_events ON DELETE CASCADE,
    due_at   timestamptz NOT NULL DEFAULT fencepost_now(),
    is_slow  boolean NOT NULL DEFAULT false  -- a short try was not enough, so it waits for the others
);
GRANT SELECT, INSERT, UPDATE (due_at, is_slow), DELETE ON webhook_unchecked_events TO fencepost_worker;
