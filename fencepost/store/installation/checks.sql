-- Health checks, each cheap on a database of any size. Table and index names are returned with their schema, because
-- operators paste them into a session with a different search_path.


-- name: read_postgres_server_info
SELECT current_setting('server_version_num')::int AS version,
       extract(epoch FROM clock_timestamp())::float8 AS clock,
       current_setting('fsync') AS fsync,
       current_setting('autovacuum') AS autovacuum;

-- name: list_disabled_triggers
-- A trigger that is not ENABLE ALWAYS is either disabled or can be bypassed with session_replication_role.
SELECT t.tgrelid::regclass || '.' || t.tgname
  FROM pg_trigger t
 WHERE NOT t.tgisinternal AND t.tgenabled <> 'A'
   AND (t.tgrelid IN ('webhook_deliveries'::regclass, 'webhook_delivery_attempts'::regclass)
        OR t.tgrelid IN (SELECT inhrelid FROM pg_inherits WHERE inhparent = 'webhook_delivery_attempts'::regclass))
 ORDER BY 1;

-- name: list_missing_guards
SELECT unnest('{webhook_deliveries_legal_start, webhook_deliveries_legal_move, webhook_deliveries_legal_values,
                webhook_deliveries_legal_end, webhook_trail_append_only}'::name[])
EXCEPT
SELECT tgname FROM pg_trigger WHERE tgrelid IN ('webhook_deliveries'::regclass, 'webhook_delivery_attempts'::regclass)
 ORDER BY 1;

-- name: count_subscriptions_without_secret
SELECT count(*) FROM webhook_subscriptions s
 WHERE s.removed_at IS NULL AND NOT EXISTS (SELECT FROM webhook_signing_secrets k WHERE k.subscription_id = s.id);

-- name: list_expiring_certificates
SELECT name, coalesce((SELECT {tenant_label} FROM webhook_tenants n WHERE n.id = tenant), tenant),
       certificate_expires_at, certificate_expires_at <= fencepost_now()
  FROM webhook_subscriptions
 WHERE removed_at IS NULL AND certificate_expires_at <= fencepost_now() + %(warning)s
 ORDER BY certificate_expires_at, id;

-- name: read_sealed_endpoint_urls
SELECT id, name, endpoint_sealed
  FROM webhook_subscriptions
 WHERE removed_at IS NULL
 ORDER BY id
 LIMIT %(maximum)s;

-- name: list_waiting_payload_key_ids
-- A sample of the waiting deliveries is enough, because a missing key blocks every payload that it sealed.
SELECT DISTINCT p.key_id
  FROM (SELECT event_id FROM webhook_deliveries d WHERE {is_waiting} LIMIT %(maximum)s) d
  JOIN webhook_payloads p ON p.event_id = d.event_id
 ORDER BY 1;

-- name: is_any_worker_alive
SELECT EXISTS (SELECT FROM webhook_workers w WHERE {is_worker_alive});

-- name: can_see_all_transactions
SELECT pg_has_role('pg_read_all_stats', 'USAGE') OR pg_has_role(p.proowner, 'pg_read_all_stats', 'USAGE')
  FROM pg_proc p WHERE p.oid = 'webhook_oldest_transaction'::regproc;

-- name: can_check_transactions
SELECT has_function_privilege(to_regproc('webhook_oldest_transaction')::oid, 'EXECUTE');

-- name: oldest_transaction_age
-- The age of the oldest transaction. Ignores autovacuum, which keeps no dead rows from being removed. Includes prepared
-- transactions, which have no connection and are visible without pg_read_all_stats.
SELECT coalesce(extract(epoch FROM clock_timestamp() - min(x.begun_at)), 0)::float8
  FROM (SELECT a.xact_start AS begun_at
          FROM pg_stat_activity a
         WHERE a.datname = current_database() AND a.pid <> pg_backend_pid() AND a.backend_type = 'client backend'
        UNION ALL
        SELECT webhook_oldest_transaction()   -- what the owner role sees
        UNION ALL
        SELECT p.prepared FROM pg_prepared_xacts p WHERE p.database = current_database()) x;

-- name: read_wal_position
SELECT pg_current_wal_flush_lsn()::text;

-- name: has_standby_replayed_to
-- A promoted standby never counts as caught up: it is on its own WAL timeline, so its position is not comparable.
SELECT pg_is_in_recovery() AND pg_last_wal_replay_lsn() >= %(position)s::pg_lsn;

-- name: list_non_fencepost_tables
-- Ignores tables that belong to extensions such as PostGIS.
SELECT format('%I.%I', n.nspname, c.relname)
  FROM pg_class c
  JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = current_schema() AND c.relkind IN ('r', 'p') AND c.relname !~ '^(webhook|fencepost)_'
   AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = c.tableoid AND d.objid = c.oid AND d.deptype = 'e')
 ORDER BY c.relname
 LIMIT 3;

-- name: is_migrated_by_django
-- Django's migrations never drop tables that have no model.
SELECT to_regclass('django_migrations') IS NOT NULL AND to_regclass('alembic_version') IS NULL;

-- name: list_under_vacuumed_tables
-- Autovacuum starts at 1 percent dead rows for deliveries and 20 percent for most other tables,
-- so 50 percent means that it is far behind.
SELECT format('%%I.%%I', s.schemaname, s.relname) AS name, s.n_dead_tup AS dead, s.n_live_tup AS live
  FROM pg_stat_user_tables s
 WHERE s.schemaname = current_schema()
   AND s.relname = ANY (%(ours)s)
   AND s.n_dead_tup > %(maximum)s + s.n_live_tup / 2
 ORDER BY s.n_dead_tup DESC;

-- name: read_standby_status
-- Any role can count the standbys, even without the right to see their details.
SELECT pg_is_in_recovery() AS is_standby,
       (SELECT reset_val::boolean FROM pg_settings WHERE name = 'default_transaction_read_only') AS is_read_only,
       current_setting('synchronous_standby_names') AS waits_for,
       (SELECT count(*) FROM pg_stat_replication) AS standbys;

-- name: list_stalled_slots
SELECT r.slot_name::text AS name, k.bytes
  FROM pg_replication_slots r
 CROSS JOIN LATERAL (SELECT pg_wal_lsn_diff(CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_lsn() END,
                                            r.restart_lsn)::bigint AS bytes) k
 WHERE NOT r.active AND k.bytes > %(maximum)s
 ORDER BY k.bytes DESC;

-- name: count_by_network_error
SELECT CASE WHEN d.last_status IS NULL THEN d.last_error END AS error,
       count(*) AS deliveries, min(s.name) AS subscription, max(d.updated_at) AS latest_at,
       (d.last_error = 'address_forbidden' AND s.tenant <> '*') IS TRUE AS is_blocked_for_tenants
  FROM (SELECT d.subscription_id, d.last_error, d.last_status, d.updated_at
          FROM webhook_deliveries d
         WHERE d.id >= fencepost_uuid7_floor(fencepost_now() - interval '1 hour')
         ORDER BY d.id DESC
         LIMIT 1000) d
  JOIN webhook_subscriptions s ON s.id = d.subscription_id
 WHERE d.last_status IS NOT NULL OR d.last_error = 'address_forbidden'
 GROUP BY 1, 5
 ORDER BY 2 DESC;

-- name: list_tenant_ip_url_origins
SELECT DISTINCT endpoint_origin FROM webhook_subscriptions
 WHERE tenant <> '*' AND removed_at IS NULL AND endpoint_origin ~ '//([[]|[0-9.:]+$)|localhost|loopback'
 ORDER BY 1;
