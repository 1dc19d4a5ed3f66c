-- Statements that a benchmark runs on its own database, as the owner of the tables.

-- name: add_waiting_deliveries
-- Insert waiting deliveries whose due times are spread randomly over an hour, as those of retries are.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
s AS MATERIALIZED (
    SELECT id, max_attempts, row_number() OVER (ORDER BY id) - 1 AS place, count(*) OVER () AS all_of_them
      FROM webhook_subscriptions WHERE removed_at IS NULL
),
made AS (
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, event_type, current_state, seq, max_attempts, next_attempt_at, created_at,
            updated_at)
    SELECT fencepost_uuid7(t.now), fencepost_uuid7(t.now), s.id, 'bench.waiting', 'ENCRYPTED', 2, s.max_attempts,
           t.now + %(due_in)s::interval + random() * interval '1 hour', t.now, t.now
      FROM generate_series(%(start)s::bigint, %(start)s + %(count)s - 1) AS n
     CROSS JOIN t
      JOIN s ON s.place = n %% s.all_of_them
    RETURNING id
)
INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, created_at)
SELECT m.id, r.seq, r.state, 'bench', 0, t.now
  FROM made m CROSS JOIN t CROSS JOIN (VALUES (1, 'RECEIVED'), (2, 'ENCRYPTED')) AS r(seq, state);

-- name: count_unfinished_deliveries
SELECT count(*)
  FROM webhook_deliveries d
 WHERE d.subscription_id = ANY (%(ids)s) AND d.current_state IN ('ENCRYPTED', 'RETRIED', 'LEASED', 'ATTEMPTED')
   AND (d.next_attempt_at IS NULL OR d.next_attempt_at < fencepost_now() + interval '1 hour');

-- name: read_postgres_info
SELECT pg_backend_pid() AS pid, current_setting('server_version') AS version, current_setting('fsync') AS fsync,
       current_setting('synchronous_commit') AS synchronous_commit, fencepost_now() AS now;

-- name: count_running_workers
SELECT count(*) FROM webhook_workers WHERE state = 'running';

-- name: drain_deliveries_per_second
-- Measure steady-state throughput, leaving out the first and the last tenth of the deliveries.
WITH
done AS MATERIALIZED (
    SELECT a.created_at FROM webhook_delivery_attempts a WHERE a.state = 'DELIVERED' AND a.created_at >= %(since)s
),
steady AS (SELECT percentile_disc(ARRAY[0.1, 0.9]) WITHIN GROUP (ORDER BY d.created_at) AS p FROM done d)
SELECT (count(*) / nullif(extract(epoch FROM s.p[2] - s.p[1]), 0))::double precision AS per_second
  FROM steady s
  JOIN done d ON d.created_at > s.p[1] AND d.created_at <= s.p[2]
 GROUP BY s.p;

-- name: end_to_end_events_per_second
-- Throughput from the first event to the last delivery, including ingest.
SELECT (count(*) FILTER (WHERE a.state = 'DELIVERED')
        / nullif(extract(epoch FROM max(a.created_at) FILTER (WHERE a.state = 'DELIVERED')
                                    - min(a.created_at) FILTER (WHERE a.state = 'RECEIVED')), 0))::double precision
       AS per_second
  FROM webhook_delivery_attempts a
 WHERE a.created_at >= %(since)s;

-- name: queue_and_ingest_latency
-- Wait is the time from ENCRYPTED to LEASED, and ingest the time from RECEIVED to ENCRYPTED.
SELECT w.p[1] AS wait_p50, w.p[2] AS wait_p95, w.p[3] AS wait_p99, w.i[1] AS ingest_p50, w.i[2] AS ingest_p95,
       w.i[3] AS ingest_p99
  FROM (SELECT percentile_cont(ARRAY[0.5, 0.95, 0.99]) WITHIN GROUP (ORDER BY s.wait) AS p,
               percentile_cont(ARRAY[0.5, 0.95, 0.99]) WITHIN GROUP (ORDER BY s.ingest) AS i
          FROM (SELECT extract(epoch FROM leased.created_at - sealed.created_at)::double precision * 1000 AS wait,
                       extract(epoch FROM sealed.created_at - received.created_at)::double precision * 1000 AS ingest
                  FROM webhook_deliveries d
                  JOIN webhook_delivery_attempts received ON received.delivery_id = d.id AND received.seq = 1
                  JOIN webhook_delivery_attempts sealed ON sealed.delivery_id = d.id AND sealed.seq = 2
                  JOIN webhook_delivery_attempts leased ON leased.delivery_id = d.id AND leased.seq = 3
                 WHERE d.created_at >= %(since)s AND d.created_at < %(until)s
                   AND d.subscription_id = ANY (%(ids)s)) s) w;

-- name: pick_delivery_for_spot_check
SELECT id FROM webhook_deliveries WHERE current_state = 'DELIVERED' ORDER BY id OFFSET %(place)s LIMIT 1;

-- name: find_event_in_outbox
SELECT id FROM {outbox} LIMIT 1;

-- name: count_published_and_delivered
-- The lower bound on the id skips the old events that add_old_events inserted.
SELECT (SELECT count(*) FROM webhook_events
         WHERE id > fencepost_uuid7_floor(now() - interval '12 hours') AND event_type = %(event_type)s),
       (SELECT count(*) FROM webhook_deliveries WHERE event_type = %(event_type)s AND current_state = 'DELIVERED');

-- name: create_application_tables
CREATE TABLE IF NOT EXISTS invoices (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, customer text, number bigint, amount integer);
CREATE TABLE IF NOT EXISTS outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event_type text,
    payload jsonb, key text UNIQUE, tenant text, refs jsonb,
    created_at timestamptz DEFAULT now());

-- name: grant_application_tables
GRANT INSERT ON invoices, outbox TO {producer};

-- name: add_old_events
-- Insert events dated yesterday, each with an idempotency key and a reference.
-- Payloads and deliveries are left out, because their indexes are only ever appended to.
WITH
old AS MATERIALIZED (
    SELECT fencepost_uuid7(m.at) AS id, m.at,
           CASE %(keys)s::text WHEN 'sorted' THEN fencepost_uuid7(m.at) ELSE gen_random_uuid() END::text AS key,
           (%(tenants)s::text[])[1 + n %% cardinality(%(tenants)s::text[])] AS tenant
      FROM generate_series(%(first)s::bigint, %(last)s) AS n
     CROSS JOIN LATERAL (SELECT date_trunc('hour', now()) - interval '1 day' + n * interval '1 millisecond' AS at) m
),
events AS (
    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, tenant, created_at)
    SELECT id, 'bench.old', 'application/json', 0, key, 'bench', 'producer', tenant, at FROM old
),
keys AS (
    -- Store the idempotency keys without a MAC of the event, like newly published keys.
    -- With longer rows, every index page would be left with room for one new key, which would skew the benchmark.
    INSERT INTO {keys} (key, tenant, event_id) SELECT key, tenant, id FROM old
),
refs AS (INSERT INTO webhook_references (event_id, sealed) SELECT id, sha512(key::bytea) FROM old)
INSERT INTO webhook_reference_hashes (hash, event_id, tenant)
SELECT gen_random_uuid(), id, tenant FROM old, generate_series(1, 2);

-- name: arrange_ref_buckets
-- Close the full bucket of reference hashes, as a worker would have done.
SELECT webhook_arrange_buckets();

-- name: vacuum_old_events
VACUUM (ANALYZE) {tables};

-- name: clear_worker_asleep_flag
-- Clear the flag that says a worker is asleep.
-- Otherwise producers would keep notifying a stopped worker for half a minute.
SELECT setval('webhook_asleep_until', 0);

-- name: read_wal_position
SELECT pg_current_wal_insert_lsn() - '0/0';

-- name: publish_sealed_events
SELECT count(*) FROM webhook_publish_sealed_many_for(
    %(ids)s, array_fill(%(event_type)s::text, ARRAY[%(count)s::int]),
    array_fill('application/json'::text, ARRAY[%(count)s::int]),
    '{}', %(sizes)s::integer[], %(key_ids)s, %(sealed)s, '{}', 'bench', %(tenants)s, '{}', '{}');

-- name: vacuum_source
VACUUM fencepost_outbox, invoices;

-- name: read_next_transaction_id
SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint;

-- name: list_relay_sessions
SELECT array_agg(state) FROM pg_stat_activity WHERE starts_with(application_name, 'fencepost relay');

-- name: fill_source_outbox
INSERT INTO fencepost_outbox (event_type, tenant, relayed_at, payload)
SELECT 'unsubscribed.backlog', 'busy', CASE WHEN %(is_kept)s THEN now() END,
       (%(payloads)s::text[])[1 + n %% cardinality(%(payloads)s::text[])]::json
  FROM generate_series(1, %(rows)s::integer) n;

-- name: insert_quiet_tenant_event
INSERT INTO fencepost_outbox (event_type, tenant, binary_payload) VALUES ('quiet.event', 'quiet', %(body)s);

-- name: truncate_source_outbox
TRUNCATE fencepost_outbox;

-- name: count_source_rows_read
SELECT t.seq_tup_read + i.idx_tup_read
  FROM pg_stat_user_tables t JOIN pg_stat_user_indexes i USING (relid)
 WHERE relid = 'fencepost_outbox'::regclass;

-- name: count_worker_sessions
SELECT count(*) FROM pg_stat_activity
 WHERE datname = current_database() AND starts_with(application_name, 'fencepost worker');

-- name: are_sources_read
SELECT bool_and(read_at IS NOT NULL) FROM webhook_sources;

-- name: are_bursts_relayed
SELECT bool_and((s.caught_up_at > m.relayed_at) IS TRUE) AND NOT EXISTS (SELECT FROM webhook_tenant_outbox)
  FROM webhook_sources s JOIN webhook_source_marks m ON m.source_id = s.id;

-- name: remove_sources
DELETE FROM webhook_sources;

-- name: read_last_inserted_id
SELECT lastval();

-- name: is_row_waiting_in_source
SELECT true FROM fencepost_outbox WHERE id = %(id)s AND relayed_at IS NULL;

-- name: has_waiting_events
SELECT EXISTS (SELECT FROM webhook_tenant_outbox);

-- name: install_movable_clock
-- The offset is in a sequence, because replacing the function at each step would discard every cached plan.
CREATE SEQUENCE bench_seconds_ahead MINVALUE 0;
SELECT setval('bench_seconds_ahead', 0);
GRANT SELECT ON bench_seconds_ahead TO PUBLIC;
CREATE FUNCTION bench_clock() RETURNS timestamptz LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RETURN clock_timestamp() + make_interval(secs => pg_sequence_last_value('public.bench_seconds_ahead'));
END $$;
GRANT EXECUTE ON FUNCTION bench_clock TO PUBLIC;
CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE PARALLEL SAFE RETURN bench_clock();

-- name: move_clock
SELECT setval('bench_seconds_ahead', %(seconds)s), set_config('synchronous_commit', 'off', true);

-- name: publish_payloads
SELECT count(webhook_publish('bench.outage'::text, payload, tenant => %(tenant)s::text))
  FROM unnest(%(payloads)s::bytea[]) AS payload;

-- name: has_unfinished_deliveries
SELECT EXISTS (SELECT FROM webhook_deliveries WHERE worker_id IS NULL AND next_attempt_at IS NOT NULL)
    OR EXISTS (SELECT FROM webhook_deliveries WHERE worker_id IS NOT NULL);

-- name: add_session_clock
-- A session that sets bench.now sees that time. All others keep the real one.
CREATE FUNCTION bench_clock() RETURNS timestamptz LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RETURN coalesce(current_setting('bench.now', true)::timestamptz, clock_timestamp());
END $$;
GRANT EXECUTE ON FUNCTION bench_clock TO PUBLIC;
CREATE OR REPLACE FUNCTION fencepost_now() RETURNS timestamptz LANGUAGE sql STABLE PARALLEL SAFE RETURN bench_clock();

-- name: schedule_retention_pass
UPDATE webhook_retention SET due_at = %(due_at)s, trail_due_at = %(due_at)s, last_id = fencepost_uuid7_floor(%(since)s);

-- name: has_expired_events_or_trails
SELECT (SELECT id FROM webhook_events WHERE id > fencepost_uuid7_floor(%(since)s) ORDER BY id LIMIT 1) < border
    OR (SELECT delivery_id FROM webhook_delivery_attempts ORDER BY delivery_id LIMIT 1) < border
  FROM fencepost_uuid7_floor(%(until)s) AS border;

-- name: read_payload_size
SELECT avg(payload_bytes)::float8 FROM webhook_events WHERE id > fencepost_uuid7_floor(%(since)s);

-- name: list_sessions
SELECT application_name, pid FROM pg_stat_activity WHERE datname = current_database();

-- name: read_session_wal
SELECT a.application_name, coalesce(w.wal_bytes, 0)::float8 / 1000
  FROM pg_stat_activity a, pg_stat_get_backend_wal(a.pid) w
 WHERE a.datname = current_database();

-- name: read_table_sizes
-- The outbox is left out: its size follows the longest queue, not the number of events kept.
SELECT relname, pg_total_relation_size(oid)
  FROM pg_class
 WHERE relkind = 'r' AND starts_with(relname, 'webhook_') AND relname !~ 'outbox$';

-- name: list_used_tables
SELECT relname FROM pg_class WHERE relkind = 'r' AND starts_with(relname, 'webhook_') AND pg_relation_size(oid) > 0;

-- name: vacuum_tables
-- Vacuum as autovacuum does in a large table: in one process, and without truncating empty pages.
VACUUM (PARALLEL 0, TRUNCATE false) {tables};

-- name: analyze_tables
ANALYZE {tables};

-- name: has_no_incident
SELECT NOT EXISTS (SELECT FROM webhook_incidents);

-- name: rewind_statistics
-- The scans for event types follow an hour behind at most. With shorter lags, each of them reads all events.
UPDATE webhook_rollup_progress SET upto = 0, pending = '{}', outcomes_upto = 0, outcomes_pending = '{}';
UPDATE webhook_type_passes SET last_id = '00000000-0000-0000-0000-000000000000', lag = lag / 1000000;

-- name: rewind_incidents
UPDATE webhook_incident_progress SET upto = 0, pending = '{}';

-- name: age_ref_buckets
-- The fewest new buckets after which the first 256 are merged.
INSERT INTO webhook_reference_buckets (newest) VALUES (321) ON CONFLICT (is_only_row) DO UPDATE SET newest = 321;

-- name: rewind_retention
UPDATE webhook_retention SET last_id = DEFAULT, range_ends = DEFAULT, later_starts = DEFAULT;

-- name: finish_retention_range
SELECT webhook_advance_retention('0', fencepost_now(), %(size)s::int, r.range_ends[1],
                                 CASE WHEN r.range_ends = '{}' THEN r.last_id END, 0, NULL)
  FROM webhook_retention r;

-- name: has_retention_ranges
SELECT range_ends <> '{}' FROM webhook_retention;

-- name: publish_backlog
SELECT count(webhook_publish_json(
           'bench.backlog'::text, (%(payloads)s::text[])[1 + n %% cardinality(%(payloads)s::text[])]::jsonb,
           idempotency_key => gen_random_uuid()::text, tenant => 'busy', refs => jsonb_build_object('invoice', n::text)))
  FROM generate_series(1, %(rows)s::integer) n;

-- name: has_rows_waiting_in_source
SELECT EXISTS (SELECT FROM fencepost_outbox WHERE relayed_at IS NULL);

-- name: has_unfinished_deliveries_of_bulk
SELECT EXISTS (SELECT FROM webhook_deliveries WHERE tenant = 'bulk' AND current_state <> 'DELIVERED');

-- name: analyze_deliveries
VACUUM (ANALYZE) webhook_deliveries, webhook_events;

-- name: read_table_name
-- The baseline, 0.8.0, has two outboxes and two tables of keys.
SELECT coalesce(to_regclass(%(former)s), to_regclass(%(name)s))::text;
