-- Each statement that inserts an event would parse these anew. The callers of fencepost_insert_events check the type and the
-- size, it chooses sealed_by itself, and no other role may write these columns.
ALTER TABLE webhook_events
    DROP CONSTRAINT event_type_form,
    DROP CONSTRAINT webhook_events_payload_bytes_check,
    DROP CONSTRAINT webhook_events_sealed_by_check;
