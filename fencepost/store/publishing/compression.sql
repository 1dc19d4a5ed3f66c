-- Whether payloads are compressed before they are encrypted.

-- name: read_compression_choice
SELECT compress FROM webhook_publish_settings

-- name: save_compression_choice
INSERT INTO webhook_publish_settings (compress) VALUES (%(compress)s)
    ON CONFLICT (is_only_row) DO UPDATE SET compress = excluded.compress
