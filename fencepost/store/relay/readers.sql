-- Keeps an outbox table to one reader; see fencepost/relay/readers.py.
-- Statements up to set_application_name run on the source.

-- name: list_relay_application_names
-- Samples the connections every 10 ms.
-- The argument of pg_stat_get_activity is always NULL, which means all backends.
-- It depends on n so that the function is called again for each sample.
SELECT DISTINCT a.application_name
  FROM (SELECT n, pg_sleep(least(n - 1, 0.01)), pg_stat_clear_snapshot()
          FROM generate_series(1, %(looks)s) n OFFSET 0) t
 CROSS JOIN LATERAL pg_stat_get_activity(nullif(t.n, t.n)) a
 WHERE starts_with(a.application_name, 'fencepost relay')
   AND a.datid = (SELECT oid FROM pg_database WHERE datname = current_database())
   AND {login_may_delete_rows}                                          -- guard: any login can choose its name

-- name: login_may_delete_rows
(has_table_privilege(a.usesysid, '{table}'::regclass, 'DELETE')
 OR EXISTS (SELECT FROM pg_auth_members m
             WHERE m.member = a.usesysid AND has_table_privilege(m.roleid, '{table}'::regclass, 'DELETE')))

-- name: read_table_identity_and_statistics
SELECT t.oid::bigint, concat_ws(' ', date_part('epoch', pg_postmaster_start_time()), t.oid),
       floor(date_part('epoch', clock_timestamp()) * 1000)::bigint,
       sum(pg_stat_get_tuples_deleted(p.oid))::bigint, sum(pg_stat_get_tuples_updated(p.oid))::bigint
  FROM (SELECT '{table}'::regclass::oid AS oid) t
 CROSS JOIN LATERAL (SELECT t.oid UNION SELECT relid::oid FROM pg_partition_tree(t.oid)) p
 GROUP BY t.oid

-- name: read_pool_busy_since
-- A backend reports our changes to the statistics only once its next client's transaction has ended.
SELECT date_part('epoch', min(xact_start)) FROM pg_stat_activity
 WHERE datname = current_database() AND usename = session_user

-- name: hold_pooled_connection
SELECT pg_sleep(3)

-- name: set_application_name
SELECT set_config('application_name', %(name)s, false)

-- name: reader_id
-- A copy on another server has another start time, and one on the same server has other OIDs.
('x' || left(encode(sha256(convert_to(concat_ws(' ',
    s.id, date_part('epoch', pg_postmaster_start_time()), s.tableoid,
    (SELECT oid FROM pg_database WHERE datname = current_database())), 'UTF8')), 'hex'), 12))::bit(48)::bigint

-- name: list_reader_ids
SELECT {reader_id} FROM webhook_sources s WHERE s.name = ANY (%(names)s::text[])

-- name: read_reader_seniority
SELECT {reader_id} AS reader,
       CASE WHEN (s.read_at < fencepost_now() - make_interval(secs => %(lapse)s)) IS NOT TRUE
                 AND s.reader = concat_ws(' ', {reader_id}, %(table)s::bigint, s.address)  -- guard: a copy inherits no seniority
            THEN s.reader_since END AS since
  FROM webhook_sources s
 WHERE s.id = %(source_id)s
   AND s.fencing_token = %(fencing_token)s                              -- guard: a predecessor would pass for a rival

-- name: store_reader_seniority
UPDATE webhook_sources
   SET reader = concat_ws(' ', %(reader)s::bigint, %(table)s::bigint, address), reader_since = %(since)s
 WHERE id = %(source_id)s AND fencing_token = %(fencing_token)s

-- name: pause_source_as_second_reader
UPDATE webhook_sources
   SET paused_at = fencepost_now(), problem = %(problem)s, reader = '', reader_since = NULL,
       fencing_token = fencing_token + 1, worker_id = NULL, lease_expires_at = NULL
 WHERE id = %(source_id)s AND fencing_token = %(fencing_token)s
