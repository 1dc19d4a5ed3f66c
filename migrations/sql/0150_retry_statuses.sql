-- Every schedule now retries these statuses, so a subscription that got them from a setting need not list them.
-- Workers of 0.8.0 retry them only as long as it does.
UPDATE webhook_subscriptions s
   SET retry_statuses = ARRAY(SELECT status FROM unnest(s.retry_statuses) AS status WHERE status <> ALL (e.statuses) ORDER BY 1)
  FROM (VALUES ('{301,302,303,307,308,401,403,404,405}'::integer[])) AS e(statuses)
 WHERE s.retry_statuses && e.statuses AND (s.retry_statuses || s.no_retry_statuses || s.success_statuses) @> e.statuses;
