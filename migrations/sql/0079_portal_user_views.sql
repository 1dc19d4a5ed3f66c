-- 0.3.0 showed a tenant no reason, so one that it stored stays hidden: it sets no told_reason.
DO $$
BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_tenants AS
        SELECT id, max_in_flight, rate_limit_per_second, paused_at, resumed_at, removed_at, erased_at, created_at,
               CASE WHEN paused_reason = told_reason THEN told_reason
                    WHEN paused_reason IS NOT NULL THEN 'paused by an operator' END AS paused_reason,
               NULL::text COLLATE "C" AS node, contacts, features
          FROM %I.webhook_tenants WHERE id = fencepost_tenant()
        $view$, (current_schemas(false))[2]);
END $$;
