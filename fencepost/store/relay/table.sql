-- Fencepost's outbox. An INSERT publishes an event, if its transaction commits.
CREATE TABLE {table} (
    id              bigserial PRIMARY KEY,
    event_type      text NOT NULL,
    tenant          text,
    payload         text,
    binary_payload  bytea,  -- instead of payload
    content_type    text,   -- application/json if NULL
    idempotency_key text,
    refs            jsonb,
    traceparent     text,
    subscription    uuid,
    -- Leave the rest to their defaults. Receivers get event_id, a UUIDv7, as webhook-id.
    event_id        uuid NOT NULL DEFAULT (
        lpad(to_hex((date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0')
        || '7' || substr(gen_random_uuid()::text, 16))::uuid,
    published_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    encrypted       bytea,
    relayed_at      timestamptz
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 10000, vacuum_truncate = off, toast_tuple_target = 8160);
