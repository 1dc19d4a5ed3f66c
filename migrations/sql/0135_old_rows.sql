-- Tokens of 0.3.0 have no creator, and could make portal links with the scope `tenants` alone.
UPDATE webhook_api_tokens SET scopes = scopes || '{portal-links}'
 WHERE created_by IS NULL AND role = 'admin' AND 'tenants' = ANY (scopes) AND 'portal-links' <> ALL (scopes);

-- The scope `nodes` covers no route. A token that has no other is revoked, because one without scopes may do everything.
UPDATE webhook_api_tokens SET revoked_at = fencepost_now() WHERE scopes = '{nodes}' AND revoked_at IS NULL;
UPDATE webhook_api_tokens SET scopes = array_remove(scopes, 'nodes') WHERE 'nodes' = ANY (scopes) AND scopes <> '{nodes}';
UPDATE webhook_tenant_tokens SET revoked_at = fencepost_now() WHERE scopes = '{nodes}' AND revoked_at IS NULL;
UPDATE webhook_tenant_tokens SET scopes = array_remove(scopes, 'nodes') WHERE 'nodes' = ANY (scopes) AND scopes <> '{nodes}';

-- 0.3.0 stored no end for the time since which these replays' deliveries have failed. With today's end, they could send
-- more than was confirmed.
UPDATE webhook_replays SET state = 'CANCELLED', finished_at = fencepost_now()
 WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND filter ? 'to' AND jsonb_array_length(filter -> 'failed_since') = 1;

-- 0.5.0 gave a test several attempts. Its open or next attempt becomes its last.
UPDATE webhook_deliveries
   SET max_attempts = greatest(1, attempt_count - budget_start + (current_state <> 'ATTEMPTED')::int)
 WHERE next_attempt_at IS NOT NULL AND fencepost_is_test(event_type)
   AND max_attempts > greatest(1, attempt_count - budget_start + (current_state <> 'ATTEMPTED')::int);

-- An incident that was settled when its endpoint was turned off lasts until the last one of the same trouble began.
UPDATE webhook_incidents i SET settled_at = t.lasted_until
  FROM (SELECT u.id, max(n.began_at) AS lasted_until
          FROM webhook_incidents u
          JOIN webhook_incidents n ON n.subscription_id = u.subscription_id AND n.id > u.id
         WHERE u.ended_by = 'off' AND u.settled_at IS NOT NULL
           AND NOT EXISTS (SELECT FROM webhook_incidents r
                            WHERE r.subscription_id = u.subscription_id AND r.id > u.id
                              AND r.recovered_at IS NOT NULL AND r.settled_at < n.began_at)
         GROUP BY u.id) t
 WHERE i.id = t.id AND i.settled_at < t.lasted_until;

-- Before 0.6.0 there was no compression, and so no choice. This comes last, because it blocks publishing.
UPDATE webhook_publish_settings SET compress = false WHERE compress IS NULL;
ALTER TABLE webhook_publish_settings ALTER compress SET DEFAULT false, ALTER compress SET NOT NULL;
