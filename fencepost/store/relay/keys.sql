-- The rows that publish() has encrypted, and that no worker has re-encrypted.

-- name: read_rows_refused_for_missing_key
SELECT id, sealed FROM webhook_source_refusals
 WHERE id > %(after)s AND code = 'key_missing' AND sealed IS NOT NULL
 ORDER BY id LIMIT 100

-- name: read_encryption_headers
-- Runs on the source.
SELECT max(id), array_agg(head) FILTER (WHERE head IS NOT NULL)
  FROM (SELECT id, substring(encrypted FOR %(bytes)s) AS head FROM {table}
         WHERE id > %(after)s::bigint ORDER BY id LIMIT 5000) o
