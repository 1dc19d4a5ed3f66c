-- The settings that the installation has chosen.

-- name: read_choices
-- The publishing functions read two of them from a row of their own, where a default is no choice.
SELECT name, value FROM webhook_settings WHERE name NOT IN ('require_sealed', 'max_payload_bytes')
 UNION ALL
SELECT 'require_sealed', '1' FROM webhook_publish_settings WHERE require_sealed
 UNION ALL
SELECT 'max_payload_bytes', max_payload_bytes::text FROM webhook_publish_settings WHERE max_payload_bytes <> 262144

-- name: save_publish_settings
UPDATE webhook_publish_settings
   SET require_sealed = %(require_sealed)s, max_payload_bytes = %(max_payload_bytes)s
 WHERE (require_sealed, max_payload_bytes) IS DISTINCT FROM (%(require_sealed)s, %(max_payload_bytes)s::integer)

-- name: store_choices
INSERT INTO webhook_settings (name, value)
SELECT key, value FROM jsonb_each_text(%(choices)s) ORDER BY key
    ON CONFLICT (name) DO UPDATE SET value = excluded.value

-- name: store_dashboard_choices
INSERT INTO webhook_dashboard_settings (name, value)
SELECT key, value FROM jsonb_each_text(%(choices)s) ORDER BY key
    ON CONFLICT (name) DO UPDATE SET value = excluded.value
