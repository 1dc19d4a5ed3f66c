-- Deduplication in the receiver's own database, in the transaction that handles the webhook.

-- name: create_inbox_table
DO $$ BEGIN   -- one statement, for drivers that prepare everything
CREATE TABLE IF NOT EXISTS webhook_inbox (
    endpoint   text        NOT NULL,
    webhook_id text        NOT NULL,
    requests   bigint      NOT NULL DEFAULT 1,
    first_at   timestamptz NOT NULL DEFAULT clock_timestamp(),
    last_at    timestamptz NOT NULL DEFAULT clock_timestamp(),
    PRIMARY KEY (endpoint, webhook_id)
);
-- Used by purge.
CREATE INDEX IF NOT EXISTS webhook_inbox_last_at ON webhook_inbox (last_at);
END $$;

-- name: record_request
WITH recorded AS (
    INSERT INTO webhook_inbox AS inbox (endpoint, webhook_id)
    -- The names are passed as bytes, because the client encoding may lack a character.
    SELECT json_array_elements_text(convert_from(%(names)s::bytea, 'UTF8')::json), %(webhook_id)s::text
        -- Waits for a concurrent transaction that inserted the same id, and inserts if that one rolls back.
        ON CONFLICT (endpoint, webhook_id) DO UPDATE
       SET requests = inbox.requests + 1, last_at = clock_timestamp()
    RETURNING inbox.requests = 1 AS is_new)
-- An earlier row without an endpoint counts for all.
SELECT bool_and(is_new) AND NOT EXISTS (SELECT FROM webhook_inbox WHERE endpoint = '' AND webhook_id = %(webhook_id)s::text)
  FROM recorded;

-- name: purge
WITH old AS MATERIALIZED (
    SELECT endpoint, webhook_id
      FROM webhook_inbox
     WHERE last_at < clock_timestamp() - %(older_than)s::interval
     ORDER BY last_at
     LIMIT %(limit)s::bigint
       FOR UPDATE SKIP LOCKED),   -- skip the rows that a request is using
gone AS (
    DELETE FROM webhook_inbox USING old
     WHERE webhook_inbox.endpoint = old.endpoint AND webhook_inbox.webhook_id = old.webhook_id
    RETURNING 1)
SELECT count(*) FROM gone;
