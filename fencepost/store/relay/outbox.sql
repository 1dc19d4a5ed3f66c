-- The table fencepost_outbox, in an application's database. table.sql creates it.

-- name: insert
-- Producers run this INSERT to publish an event. Their login needs only the INSERT privilege.
INSERT INTO {schema}.fencepost_outbox (event_id, event_type, tenant, content_type, idempotency_key, subscription, traceparent, encrypted)
VALUES (%(event_id)s::uuid, %(event_type)s::text, %(tenant)s::text, %(content_type)s::text, %(idempotency_key)s::text,
        %(subscription)s::uuid, coalesce(%(traceparent)s::text, nullif(current_setting('fencepost.traceparent', true), '')),
        %(encrypted)s::bytea)
RETURNING true

-- name: list_published
-- Lists the published events, for an application's tests. A row that reuses an idempotency key is left out, because it would not become
-- an event.
SELECT event_id::text, event_type, tenant, content_type, refs::text, subscription::text, convert_to(payload, 'UTF8'), binary_payload,
       encrypted
  FROM (SELECT *, row_number() OVER (PARTITION BY tenant, idempotency_key ORDER BY id) AS use FROM {schema}.fencepost_outbox) o
 WHERE (%(tenant)s::text IS NULL OR tenant = %(tenant)s) AND (idempotency_key IS NULL OR use = 1)
 ORDER BY id

-- name: begin
-- Sent in the same protocol message as each of the relay's statements, so that the two share one transaction: a frozen worker
-- cannot leave it open, and no setting leaks through a pooler. The planner settings force use of the primary key, because the
-- statistics usually say that the table is empty. Asynchronous commit is safe: if deleting a row or marking it as relayed is
-- lost, the row is read again and recognised as a duplicate.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT set_config('statement_timeout', %(timeout)s, true), set_config('synchronous_commit', 'off', true),
       set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
       set_config('enable_sort', 'off', true), set_config('jit', 'off', true),
       set_config('max_parallel_workers_per_gather', '0', true);

-- name: inspect
SELECT pg_is_in_recovery(), c.oid IS NOT NULL,
       has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND has_table_privilege(c.oid, 'DELETE')
       AND has_any_column_privilege(c.oid, 'UPDATE'),
       row_security_active(c.oid),
       ARRAY(SELECT a.attname::text FROM pg_attribute a WHERE a.attrelid = c.oid AND a.attnum > 0),
       quote_ident(current_user)
  FROM (SELECT) one
  LEFT JOIN pg_namespace n ON n.nspname = %(schema)s
  LEFT JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = 'fencepost_outbox'

-- name: read
-- Returns the outbox rows that fit in max_bytes (at least one), or a placeholder row if there are none. The first row also
-- carries the statement's snapshot. Text is returned as bytes in the server's encoding, because one value that cannot be
-- converted would fail the batch.
SELECT CASE WHEN coalesce(r.place, 1) = 1 THEN pg_current_snapshot()::text END, date_part('epoch', clock_timestamp()),
       r.id, r.event_id, date_part('epoch', r.published_at), r.size, r.subscription,
       CASE WHEN r.fits THEN r.binary_payload END, CASE WHEN r.fits THEN r.encrypted END,
       CASE WHEN r.fits THEN convert_to(r.payload, %(encoding)s) END,
       convert_to(CASE WHEN r.fits THEN r.event_type ELSE left(r.event_type, 200) END, %(encoding)s),
       convert_to(CASE WHEN r.fits THEN r.tenant ELSE left(r.tenant, 200) END, %(encoding)s),
       CASE WHEN r.fits THEN convert_to(r.content_type, %(encoding)s) END,
       CASE WHEN r.fits THEN convert_to(r.idempotency_key, %(encoding)s) END,
       CASE WHEN r.fits THEN convert_to(r.refs::text, %(encoding)s) END,
       CASE WHEN r.fits THEN convert_to(r.traceparent, %(encoding)s) END
  FROM (SELECT) one
  LEFT JOIN (
       SELECT o.*, o.size <= %(max_row_bytes)s AS fits, row_number() OVER oldest AS place, sum(o.size) OVER oldest - o.size AS before
         FROM (SELECT o.*, coalesce(octet_length(o.payload), 0)::bigint + coalesce(octet_length(o.binary_payload), 0)
                           + coalesce(octet_length(o.encrypted), 0) + octet_length(o.event_type) + coalesce(octet_length(o.tenant), 0)
                           + coalesce(octet_length(o.content_type), 0) + coalesce(octet_length(o.idempotency_key), 0)
                           + coalesce(octet_length(o.refs::text), 0) + coalesce(octet_length(o.traceparent), 0) AS size
                 FROM ({rows}
                      ) o) o
       WINDOW oldest AS (ORDER BY o.id)) r ON r.before < %(max_bytes)s

-- name: waiting
-- The oldest outbox rows that have not been relayed. fencepost/relay/cursor.py explains how the starting id is chosen.
SELECT * FROM {table} o
 WHERE o.id > (SELECT least(%(start)s::bigint, min(t.floor))
                 FROM unnest(%(transactions)s::text[]::xid8[], %(floors)s::bigint[]) AS t(xid, floor)
                WHERE pg_visible_in_snapshot(t.xid, pg_current_snapshot()))
   AND o.relayed_at IS NULL
   AND (o.tenant = ANY (%(held)s::text[])) IS NOT TRUE         -- guard: rows that wait for their node would fill the batches
 ORDER BY o.id LIMIT %(limit)s

-- name: expired
-- The relayed rows whose time to be kept in the outbox is over. Only the oldest are scanned, so the query is quick while none has
-- expired. Run delete_forgotten first.
SELECT * FROM (SELECT * FROM {table} o WHERE o.id > %(after)s::bigint AND isfinite(o.relayed_at) ORDER BY o.id LIMIT %(limit)s) o
 WHERE (o.tenant = ANY (%(held)s::text[])) IS NOT TRUE
   AND o.relayed_at <= %(before)s::timestamptz                 -- guard: a failover of our database could still lose its event

-- name: measure
-- Counts waiting rows up to the limit. For a larger backlog, the caller uses the range of ids as an estimate.
SELECT count(*), (SELECT max(id) FROM {table}) - min(o.id) + 1, date_part('epoch', min(o.published_at)), date_part('epoch', clock_timestamp())
  FROM (SELECT id, published_at FROM {table} WHERE id >= %(first)s::bigint AND relayed_at IS NULL ORDER BY id LIMIT %(limit)s) o

-- name: delete
DELETE FROM {table}
 WHERE id = ANY (%(ids)s::bigint[])
   AND event_id = ANY (%(stored_ids)s::uuid[])                 -- guard: ids repeat after the source is restored

-- name: mark
UPDATE {table} SET relayed_at = %(at)s::timestamptz
 WHERE id = ANY (%(ids)s::bigint[])
   AND event_id = ANY (%(stored_ids)s::uuid[])                 -- guard: ids repeat after the source is restored

-- name: unmark
-- Requeues relayed rows whose events a node may have lost. Returns the last id that was scanned, and how many rows were requeued.
WITH
kept AS MATERIALIZED (SELECT id, relayed_at FROM {table} WHERE id > %(after)s::bigint ORDER BY id LIMIT %(limit)s),
unmarked AS (
    UPDATE {table} SET relayed_at = NULL
     WHERE id = ANY (ARRAY(SELECT id FROM kept WHERE isfinite(relayed_at) AND (relayed_at <= %(since)s::timestamptz) IS NOT TRUE))
    RETURNING id
)
SELECT (SELECT max(id) FROM kept), (SELECT count(*) FROM unmarked)

-- name: delete_forgotten
-- Deletes rows that were relayed so long ago that retention may have deleted their events. If relayed again, such rows would not be
-- recognised as duplicates.
DELETE FROM {table}
 WHERE id = ANY (ARRAY(SELECT o.id
                         FROM (SELECT id, relayed_at FROM {table} WHERE id > %(after)s::bigint AND isfinite(relayed_at)
                                ORDER BY id LIMIT %(limit)s) o
                        WHERE o.relayed_at < %(forgotten)s::timestamptz))
RETURNING true

-- name: oversized
SELECT * FROM {table} o WHERE o.id = %(id)s::bigint AND o.relayed_at = 'infinity'

-- name: delete_left
DELETE FROM {table}
 WHERE id = ANY (%(ids)s::bigint[])
   AND relayed_at = 'infinity'                                 -- guard: another row has this id after the source is restored

-- name: count_unsent
-- The bounds are ages, since the source's clock may differ from ours.
SELECT count(*) FROM {table}
 WHERE relayed_at IS NULL AND event_type LIKE ANY (%(patterns)s::text[]) AND event_type NOT LIKE 'fencepost.%%'
   AND published_at >= now() - make_interval(secs => %(oldest)s) AND published_at < now() - make_interval(secs => %(newest)s)
