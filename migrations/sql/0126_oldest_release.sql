-- 0.5.0 opened a new incident when an endpoint failed after it was off. That one accounts for the missing events.
UPDATE webhook_incidents i SET settled_at = i.closed_at
 WHERE i.ended_by = 'off' AND i.settled_at IS NULL
   AND EXISTS (SELECT FROM webhook_incidents n
                WHERE n.subscription_id = i.subscription_id AND n.id > i.id AND n.opened_at IS NOT NULL);

DROP TRIGGER webhook_subscriptions_cause ON webhook_subscriptions;
DROP FUNCTION webhook_guess_stop_cause();
DROP TRIGGER webhook_incidents_end ON webhook_incidents;
DROP FUNCTION webhook_guess_incident_end();
DROP TRIGGER webhook_workers_orphans ON webhook_workers;
DROP FUNCTION webhook_end_orphaned_deferrals();
DROP FUNCTION fencepost_take_in_one;
DROP TABLE webhook_news;

-- The other overload stays. store/installation/objects.py would forget the name after DROP FUNCTION.
DROP ROUTINE webhook_expire_trail(interval);

UPDATE fencepost_schema_version SET serves_from = greatest(serves_from, '0125');
