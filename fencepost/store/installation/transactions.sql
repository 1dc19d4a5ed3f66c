-- name: list_open_transactions
-- Every transaction locks its own virtual id. Any login sees these columns, and autovacuum has no user.
SELECT l.virtualxid
  FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid
 WHERE l.locktype = 'virtualxid' AND l.virtualxid = l.virtualtransaction
   AND a.datname = current_database() AND a.usesysid IS NOT NULL AND a.pid <> pg_backend_pid()
