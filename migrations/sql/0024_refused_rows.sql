-- Rows that the database refuses to write, for example because of a trigger or a corrupted page. They are set aside here,
-- so that the others of their batch go on, and are tried again at retry_at. Few rows: none while nothing is wrong.
CREATE TABLE webhook_refused_rows (
    step       text NOT NULL,                       -- what was to be done: 'claim', 'fan-out', ...
    id         uuid NOT NULL,                       -- of the delivery; for 'fan-out' and 'expire', of the event
    error      text NOT NULL,                       -- the database's message
    since      timestamptz NOT NULL,                -- the first refusal
    refused_at timestamptz NOT NULL,                -- the latest one
    retry_at   timestamptz NOT NULL,
    bulk_ids   uuid[] NOT NULL DEFAULT '{}',        -- the bulk replays or discards that pass over it, whatever retry_at says
    is_locked  boolean NOT NULL DEFAULT false,      -- they come back to it when another session has released it
    PRIMARY KEY (step, id)
);
-- The command line makes batches of a bulk discard with the dashboard's role.
GRANT SELECT, INSERT, DELETE, UPDATE (error, refused_at, retry_at, bulk_ids, is_locked) ON webhook_refused_rows
   TO fencepost_worker, fencepost_dashboard;
-- Retention steps over an event that cannot be deleted.
GRANT UPDATE (last_id) ON webhook_retention TO fencepost_worker;
