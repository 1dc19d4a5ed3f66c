-- This can be repeated: only a subscription whose own delays apply has three-days and 1000 attempts.

-- Five attempts were the default, so only another number shows that somebody chose it.
-- Under three-days the stored delays were ignored. Now they apply, so they become that preset's own.
UPDATE webhook_subscriptions s
   SET retry_preset = 'three-days',
       max_attempts = CASE WHEN c.has_own_delays THEN 1000 ELSE 24 END,
       backoff_base_seconds = CASE WHEN c.has_own_delays THEN s.backoff_base_seconds ELSE 15 END,
       backoff_cap_seconds = CASE WHEN c.has_own_delays THEN s.backoff_cap_seconds ELSE 43200 END
  FROM (SELECT id, retry_preset IS NULL AND (backoff_base_seconds, backoff_cap_seconds) NOT IN ((15, 3600), (15, 43200))
                   AS has_own_delays
          FROM webhook_subscriptions
         WHERE retry_preset IS NULL AND max_attempts = 5
            OR retry_preset = 'three-days' AND max_attempts <> 1000
               AND (max_attempts, backoff_base_seconds, backoff_cap_seconds) <> (24, 15, 43200)
         ORDER BY id
           FOR NO KEY UPDATE) c
 WHERE s.id = c.id;
