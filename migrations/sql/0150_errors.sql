-- The token failures that workers have recorded as http_5xx since 0148. Waiting for a worker's row could deadlock.
UPDATE webhook_deliveries SET last_error = 'token_unavailable'
 WHERE id = ANY (ARRAY(
       SELECT d.id
         FROM webhook_subscriptions s
        CROSS JOIN LATERAL (SELECT d.id FROM webhook_deliveries d
                             WHERE d.subscription_id = s.id AND d.last_error = 'http_5xx' AND d.last_status IS NULL
                               FOR UPDATE SKIP LOCKED) d
        WHERE s.oauth2 IS NOT NULL));

WITH renamed AS (DELETE FROM webhook_dead_groups WHERE error = 'http_5xx' AND status = 0 RETURNING *)
INSERT INTO webhook_dead_groups (subscription_id, error, status, count, first_at, last_at)
SELECT subscription_id, 'token_unavailable', status, count, first_at, last_at FROM renamed
    ON CONFLICT DO NOTHING;

-- A filter for http_5xx without a status selected the token failures.
UPDATE webhook_replays SET filter = jsonb_set(filter, '{err}', filter -> 'err' || '["token_unavailable"]')
 WHERE finished_at IS NULL AND filter -> 'err' ? 'http_5xx' AND filter -> 'code' ? 'none' AND NOT filter -> 'err' ? 'token_unavailable';
UPDATE webhook_discards SET filter = jsonb_set(filter, '{err}', filter -> 'err' || '["token_unavailable"]')
 WHERE finished_at IS NULL AND filter -> 'err' ? 'http_5xx' AND filter -> 'code' ? 'none' AND NOT filter -> 'err' ? 'token_unavailable';

DROP FUNCTION webhook_error;
