-- The table fencepost_outbox, in an application's database. table.sql creates it.

-- name: write_to_outbox
-- Producers run this INSERT to publish an event. Their login needs only the INSERT privilege.
-- The commit must be durable, or a crash could undo a change that was already sent.
-- A tracestate shares the column traceparent, in the form of Trace.for_outbox.
INSERT INTO {schema}.fencepost_outbox (event_id, event_type, tenant, content_type,
                                       idempotency_key, subscription, traceparent, encrypted)
VALUES (%(event_id)s::uuid, %(event_type)s::text, %(tenant)s::text, %(content_type)s::text, %(idempotency_key)s::text,
        %(subscription)s::uuid,
        coalesce(%(traceparent)s::text,
                 'fe' || substring(current_setting('fencepost.traceparent', true) FROM '^00(.{53})$')
                      || '-' || nullif(current_setting('fencepost.tracestate', true), ''),
                 nullif(current_setting('fencepost.traceparent', true), '')),
        %(encrypted)s::bytea)
RETURNING CASE WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'on', true) END

-- name: read_published_events
-- Lists the published events, for an application's tests.
-- A row that reuses an idempotency key is left out, because it would not become an event.
SELECT event_id::text, event_type, tenant, content_type, refs::text, subscription::text,
       convert_to(payload, 'UTF8'), binary_payload, encrypted
  FROM (SELECT id, event_id, event_type, tenant, content_type, refs, subscription, payload, binary_payload, encrypted,
               idempotency_key, row_number() OVER (PARTITION BY tenant, idempotency_key ORDER BY id) AS use
          FROM {schema}.fencepost_outbox) o
 WHERE (%(tenant)s::text IS NULL OR tenant = %(tenant)s) AND (idempotency_key IS NULL OR use = 1)
 ORDER BY id

-- name: configure_transaction
-- Sent in the same protocol message as each of the relay's statements, so that the two share one transaction:
-- a frozen worker cannot leave it open, and no setting leaks through a pooler.
-- The planner settings force use of the primary key, because the statistics usually say that the table is empty.
-- Asynchronous commit is safe:
-- if deleting a row or marking it as relayed is lost, the row is read again and recognised as a duplicate.
-- With row_security off, a policy that the last inspection did not see raises an error instead of hiding rows.
SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
SELECT set_config('statement_timeout', %(timeout)s, true), set_config('synchronous_commit', 'off', true),
       set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
       set_config('enable_sort', 'off', true), set_config('jit', 'off', true),
       set_config('max_parallel_workers_per_gather', '0', true), set_config('row_security', %(row_security)s, true);

-- name: read_batch
-- Returns the outbox rows that fit in max_bytes (at least one), or a placeholder row if there are none.
-- The first row also carries the statement's snapshot and newest_and_last_scanned_ids.
-- Text is returned as bytes in the server's encoding, because one value that cannot be converted would fail the batch.
-- A trace is cut off beyond any usable length, so that it cannot make its row too large.
SELECT CASE WHEN coalesce(r.place, 1) = 1 THEN pg_current_snapshot()::text END, date_part('epoch', clock_timestamp()),
       CASE WHEN coalesce(r.place, 1) = 1 THEN {extent} END,
       (SELECT pg_relation_filenode('{table}')),
       r.id::bigint, r.event_id, date_part('epoch', r.published_at), {has_valid_published_at}, r.size,
       CASE WHEN r.fits THEN {checksum} END, r.subscription,
       CASE WHEN r.fits THEN r.binary_payload END, CASE WHEN r.fits THEN r.encrypted END,
       CASE WHEN r.fits THEN convert_to(r.payload, %(encoding)s) END,
       convert_to(CASE WHEN r.fits THEN r.event_type ELSE left(r.event_type, 200) END, %(encoding)s),
       convert_to(CASE WHEN r.fits THEN r.tenant ELSE left(r.tenant, 200) END, %(encoding)s),
       CASE WHEN r.fits THEN convert_to(r.content_type, %(encoding)s) END,
       CASE WHEN r.fits THEN convert_to(r.idempotency_key, %(encoding)s) END,
       CASE WHEN r.fits THEN convert_to(r.refs::text, %(encoding)s) END,
       CASE WHEN r.fits THEN convert_to(left(r.traceparent, 9000), %(encoding)s) END
  FROM (SELECT) one
  LEFT JOIN (
       SELECT o.*, o.size <= %(max_row_bytes)s AS fits, row_number() OVER oldest AS place,
              sum(o.size) OVER oldest - o.size AS before,
              count(*) OVER () AS count
         -- The table may have further columns, of any name.
         FROM (SELECT o.id, o.event_id, o.published_at, o.event_type, o.tenant, o.content_type, o.idempotency_key, o.refs,
                      o.subscription, o.traceparent, o.payload, o.binary_payload, o.encrypted,
                      coalesce(octet_length(o.payload), 0)::bigint + coalesce(octet_length(o.binary_payload), 0)
                      + coalesce({encrypted_size}, 0) + coalesce(octet_length(o.event_type), 0)
                      + coalesce(octet_length(o.tenant), 0)
                      + coalesce(octet_length(o.content_type), 0) + coalesce(octet_length(o.idempotency_key), 0)
                      + coalesce(octet_length(o.refs::text), 0)
                      + least(coalesce(octet_length(o.traceparent), 0), 9000) AS size
                 FROM ({rows_query}
                      ) o) o
       WINDOW oldest AS (ORDER BY o.id)) r ON r.before < %(max_bytes)s

-- name: encrypted_size
-- A compressed value counts with the size that it unpacks to. fencepost/encryption/sealing.py has its layout.
-- The casts are for tables whose unused column is text.
greatest(octet_length(encrypted),
         CASE WHEN octet_length(encrypted) > 6 AND substring(encrypted::bytea FOR 1) = decode('02', 'hex')
              THEN ('x' || encode(substring(encrypted::bytea
                                            FROM 67 + get_byte(substring(encrypted::bytea FOR 6), 5) FOR 4),
                                  'hex'))::bit(32)::bigint END)

-- name: row_checksum
-- Shows whether a row is still the one that was read. Unlike xmin, it ignores columns that we do not send.
hashtextextended(concat(ROW(id, event_id, event_type, tenant, content_type, idempotency_key, refs, subscription),
                        payload, '/', binary_payload, '/', encrypted) COLLATE "C", 0)

-- name: has_valid_published_at
-- Whether published_at is a known moment: not NULL, a zero time, or without a zone. COALESCE resolves a domain.
(pg_typeof(coalesce(published_at, NULL)) = 'timestamptz'::regtype AND published_at > '1970-01-02') IS TRUE

-- name: all_waiting_rows_query
-- Quicker to plan than waiting_rows_of_tenants_query, for a read that has few rows to skip.
SELECT * FROM {table} o WHERE o.id > {scan_start_id} AND {is_unrelayed} ORDER BY o.id LIMIT %(limit)s

-- name: waiting_rows_of_tenants_query
-- The oldest outbox rows of some tenants that have not been relayed, among the next max_scanned rows.
SELECT * FROM (SELECT * FROM {table} o WHERE o.id > {scan_start_id} ORDER BY o.id LIMIT %(max_scanned)s) o
 WHERE {is_unrelayed}
   AND (coalesce(o.tenant, '') = ANY (%(tenants)s::text[])) = %(are_included)s -- guard: another track has the tenant's older rows
 ORDER BY o.id LIMIT %(limit)s

-- name: scan_start_id
-- fencepost/relay/cursor.py explains how the starting id is chosen.
(SELECT least(%(start)s::bigint, min(t.floor))
   FROM unnest(%(transactions)s::text[]::xid8[], %(floors)s::bigint[]) AS t(xid, floor)
  WHERE pg_visible_in_snapshot(t.xid, pg_current_snapshot()))

-- name: newest_and_last_scanned_ids
-- The table's newest id, and the last id that waiting_rows_of_tenants_query has scanned if max_scanned stopped it.
(SELECT ARRAY[n.id, CASE WHEN coalesce(r.count, 0) < %(limit)s
                              AND coalesce(n.id, %(newest)s) - %(max_scanned)s::numeric >= n.start
                              AND coalesce(n.id, %(newest)s) - %(max_scanned)s::numeric
                                  >= (SELECT id FROM {table} WHERE id > n.start ORDER BY id LIMIT 1)
                         THEN (SELECT id FROM {table}
                                WHERE id > n.start ORDER BY id OFFSET %(max_scanned)s - 1 LIMIT 1) END]::bigint[]
   FROM (SELECT (SELECT id FROM {table} WHERE id > %(newest)s::bigint ORDER BY id DESC LIMIT 1),
                {scan_start_id} AS start OFFSET 0) n)

-- name: count_by_tenant
SELECT convert_to(o.tenant, %(encoding)s), count(*), sum(o.size)::bigint
  FROM (SELECT coalesce(tenant::text, '') AS tenant, relayed_at,
               coalesce(octet_length(payload), octet_length(binary_payload), {encrypted_size}, 0) AS size
          FROM {table} WHERE id > %(after)s::bigint ORDER BY id LIMIT 200000) o
 WHERE {is_unrelayed} AND octet_length(o.tenant) <= 1000 AND o.tenant <> ALL (%(without)s::text[])
 GROUP BY o.tenant
 ORDER BY 2 DESC LIMIT %(limit)s

-- name: read_table_version
-- Statistics can be seconds late, so a small table's are not used. Partitioned tables and views have none.
SELECT concat_ws(' ', date_part('epoch', pg_postmaster_start_time()), c.oid, pg_relation_filepath(c.oid)),
       CASE WHEN current_setting('track_counts')::boolean AND c.relkind = 'r' AND NOT c.relhassubclass
                 AND NOT row_security_active(c.oid)            -- guard: a policy may have hidden rows for a while
                 AND (SELECT true FROM {table} ORDER BY id OFFSET 1000 LIMIT 1)
            THEN pg_stat_get_tuples_inserted(c.oid) + pg_stat_get_tuples_updated(c.oid) END
  FROM pg_class c WHERE c.oid = '{table}'::regclass

-- name: measure_backlog
-- Counts waiting rows up to the limit. For a larger backlog, the caller uses the range of ids as an estimate.
SELECT count(*), ((SELECT max(id) FROM {table}) - min(o.id) + 1)::bigint,
       CASE WHEN bool_and({has_valid_published_at}) THEN date_part('epoch', min(o.published_at)) END,
       date_part('epoch', clock_timestamp())
  FROM (SELECT id, published_at FROM {table} WHERE id >= %(first)s::bigint AND {is_unrelayed}
         ORDER BY id LIMIT %(limit)s) o

-- name: count_unsent
-- The bounds are ages, since the source's clock may differ from ours.
SELECT count(*) FROM {table}
 WHERE {is_unrelayed} AND event_type LIKE ANY (%(patterns)s::text[]) AND NOT {is_reserved_type(event_type)}
   AND CASE WHEN {has_valid_published_at} THEN published_at ELSE now() END >= now() - make_interval(secs => %(oldest)s)
   AND CASE WHEN {has_valid_published_at} THEN published_at ELSE now() END < now() - make_interval(secs => %(newest)s)
