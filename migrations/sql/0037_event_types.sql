-- The event catalogue. json rather than jsonb keeps the author's order of keys.
CREATE TABLE webhook_event_types (
    name        text COLLATE "C" PRIMARY KEY,
    description text NOT NULL DEFAULT '',
    group_name  text NOT NULL DEFAULT '',
    example     json,
    schema      json,
    validation  text NOT NULL DEFAULT 'off' CONSTRAINT validation_known CHECK (validation IN ('off', 'note', 'refuse')),
    deprecated  boolean NOT NULL DEFAULT false,
    updated_at  timestamptz NOT NULL DEFAULT fencepost_now(),
    CONSTRAINT validation_needs_schema CHECK (validation = 'off' OR schema IS NOT NULL)
);
GRANT SELECT ON webhook_event_types TO fencepost_worker;
GRANT SELECT, INSERT, UPDATE, DELETE ON webhook_event_types TO fencepost_dashboard;
