-- A tenant sees its name, but no address of its portal's users.
DO $$
BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_tenants AS
        SELECT id, max_in_flight, rate_limit_per_second, paused_at, resumed_at, removed_at, erased_at, created_at,
               CASE WHEN paused_reason = told_reason THEN told_reason
                    WHEN paused_reason IS NOT NULL THEN 'paused by an operator' END AS paused_reason,
               NULL::text COLLATE "C" AS node, contacts, features, name, '{}'::jsonb AS portal_contacts
          FROM %I.webhook_tenants WHERE id = fencepost_tenant()
        $view$, (current_schemas(false))[2]);

    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_mail AS
        SELECT m.id, m.tenant,
               CASE WHEN m.recipient = ANY ((SELECT t.contacts FROM webhook_tenants t)::text[]) THEN m.recipient
                    ELSE 'people of your team' END AS recipient,
               m.items, m.attempts, m.next_attempt_at, m.sent_at, m.created_at,
               CASE WHEN m.last_error IS NOT NULL THEN '' END AS last_error
          FROM %I.webhook_mail m WHERE m.tenant = fencepost_tenant()
        $view$, (current_schemas(false))[2]);
END $$;
