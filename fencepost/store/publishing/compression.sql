-- Whether payloads are compressed before they are encrypted.

-- name: read_compression_choice
SELECT compress FROM webhook_publish_settings

-- name: save_compression_choice
INSERT INTO webhook_publish_settings (compress) VALUES (%(compress)s)
    ON CONFLICT (is_only_row) DO UPDATE SET compress = excluded.compress

-- name: list_old_workers
SELECT worker_id FROM webhook_workers
 WHERE revision < %(revision)s AND state <> 'stopped' AND beat_at > fencepost_now() - interval '1 minute'
 ORDER BY worker_id

-- name: read_oldest_served_revision
SELECT serves_from FROM fencepost_schema_version

-- name: shut_out_old_programs
UPDATE fencepost_schema_version SET serves_from = greatest(serves_from, %(revision)s)

-- name: admit_old_programs
-- Admits older versions again, but only if compression alone excluded them and no payload is stored.
UPDATE fencepost_schema_version SET serves_from = %(serves_from)s
 WHERE serves_from = %(revision)s AND NOT EXISTS (SELECT FROM webhook_payloads)
