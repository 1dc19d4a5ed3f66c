-- Idempotency keys of API requests, and the stored responses.

-- name: claim_key
-- Insert the key, or take over an expired one. This blocks while another open transaction has claimed the same key.
INSERT INTO webhook_answers AS a (tenant, key_hash, created_at) VALUES (%(tenant)s, %(key_hash)s, fencepost_now())
    ON CONFLICT (tenant, key_hash) DO UPDATE SET answer = NULL, created_at = excluded.created_at
 WHERE a.created_at <= excluded.created_at - %(life)s

-- name: save_response
INSERT INTO webhook_answers (tenant, key_hash, answer, created_at)
VALUES (%(tenant)s, %(key_hash)s, %(answer)s, fencepost_now())
    ON CONFLICT (tenant, key_hash) DO UPDATE SET answer = excluded.answer

-- name: read_saved_response
SELECT answer, fencepost_now() - created_at FROM webhook_answers WHERE tenant = %(tenant)s AND key_hash = %(key_hash)s

-- name: delete_expired_keys
-- The batch is bounded by created_at, because workers may read no other column.
DELETE FROM webhook_answers
 WHERE created_at <= least((SELECT fencepost_now()) - %(life)s,
                           (SELECT created_at FROM webhook_answers ORDER BY created_at OFFSET %(limit)s - 1 LIMIT 1))
