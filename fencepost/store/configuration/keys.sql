-- KMS-wrapped keys (one per rotation).

-- name: read_wrapped_keys
SELECT id, number, kms_key, wrapped
  FROM webhook_wrapped_keys
 WHERE purpose = %(purpose)s
 ORDER BY number DESC;

-- name: add_wrapped_key
-- If two processes create a key concurrently, the second inserts nothing, and then reads the first one's key.
INSERT INTO webhook_wrapped_keys (id, purpose, number, kms_key, wrapped)
VALUES (%(id)s, %(purpose)s, %(number)s, %(kms_key)s, %(wrapped)s)
ON CONFLICT DO NOTHING;

-- name: is_rotation_complete
SELECT rotated_at IS NOT NULL FROM webhook_wrapped_keys WHERE id = %(id)s;

-- name: record_rotation_complete
UPDATE webhook_wrapped_keys SET rotated_at = fencepost_now() WHERE id = ANY (%(ids)s) AND rotated_at IS NULL;
