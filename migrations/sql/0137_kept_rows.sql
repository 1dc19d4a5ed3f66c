-- 0 was the default. It stays where the audit log shows that somebody lowered the time to it,
-- and where the inspection has found that marking a row may fail, which would stop the source.
UPDATE webhook_sources s SET keep_seconds = 3600
 WHERE s.keep_seconds = 0
   AND NOT EXISTS (SELECT FROM webhook_operator_actions a
                    WHERE a.target = s.name COLLATE "default" AND a.action IN ('source.add', 'source.update') AND a.outcome = 'done'
                      AND a.created_at >= s.created_at AND a.params -> 'keep_seconds' > '0')
   AND s.warnings::text !~ 'cannot mark the rows|makes updates fail|can keep the relay from removing rows';
