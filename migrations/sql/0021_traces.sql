-- The trace that a producer published in, which each request of the event carries on: W3C Trace Context, level 1. Every door
-- takes it from the transaction: SET LOCAL fencepost.traceparent = '00-...'. One that is not valid is ignored, as the standard wants.
-- Locks: ACCESS EXCLUSIVE on the events, for a catalog change.
ALTER TABLE webhook_events ADD COLUMN traceparent text;
ALTER TABLE webhook_events ALTER COLUMN traceparent
    -- The first 55 characters of what fencepost/traces.py accepts, too; NULL where it does not match.
    SET DEFAULT substring(current_setting('fencepost.traceparent', true) FROM
        '^(?!ff|00.{54})[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?=-|$)');
