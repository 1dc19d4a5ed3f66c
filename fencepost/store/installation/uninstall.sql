-- What uninstalling would lose or break.

-- name: count_unsent_and_workers
SELECT (SELECT count(*) FROM webhook_tenant_outbox) AS waiting_events,
       count(*) FILTER (WHERE d.next_attempt_at IS NOT NULL) AS waiting_deliveries,
       count(*) FILTER (WHERE {is_undiscarded_dead_letter}) AS dead_letters,
       (SELECT count(*) FROM webhook_source_refusals WHERE state <> 'discarded') AS refused_rows,
       (SELECT count(*) FROM webhook_workers w
         WHERE {is_worker_alive}) AS workers
  FROM webhook_deliveries d
 WHERE ({is_waiting}) OR d.worker_id IS NOT NULL OR d.dead_at IS NOT NULL

-- name: lock_tables_against_writes
LOCK TABLE webhook_events, webhook_deliveries, webhook_source_refusals IN SHARE MODE

-- name: list_sources
SELECT s.name, EXISTS (SELECT FROM webhook_source_erasures q WHERE q.source = s.name)
  FROM webhook_sources s ORDER BY s.name

-- name: list_functions_that_publish
-- Find the application's functions that publish by searching their text,
-- because PostgreSQL records no dependencies for a function's body.
SELECT p.pronamespace::regnamespace || '.' || quote_ident(p.proname)
  FROM pg_proc p
 WHERE p.proname !~ '^(webhook_publish|fencepost_)'
   -- The functions of this installation, and of any other in the database.
   AND NOT (p.proname ~ '^webhook_'
            AND (p.pronamespace, p.proowner) IN (SELECT relnamespace, relowner FROM pg_class
                                                  WHERE relname = 'fencepost_schema_version'))
   AND (p.prosrc ~* '(^|[^.\w"])"?webhook_publish'
        OR strpos(replace(p.prosrc, '"', ''), %(schema)s || '.webhook_publish') > 0)
 ORDER BY 1
