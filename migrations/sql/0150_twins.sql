-- Earlier revisions need these functions with the old names, and nothing else about them changes.
DO $$
DECLARE
    changed regproc;
BEGIN
    FOREACH changed IN ARRAY '{webhook_ring, webhook_erase_removed, webhook_correct_future_times}'::regproc[] LOOP
        EXECUTE regexp_replace(replace(pg_get_functiondef(changed), 'webhook_tenant_idempotency_keys', 'webhook_idempotency_keys'),
                               '\mwebhook_outbox(es)?\M', 'webhook_tenant_outbox', 'g');
    END LOOP;
END $$;

CREATE OR REPLACE VIEW webhook_published AS
SELECT o.id AS position, e.id, e.event_type, e.tenant, e.idempotency_key, e.content_type,
       CASE WHEN e.content_type ~* '^(application/json|[^;]*[+]json) *(;|$)' THEN convert_from(o.payload, 'UTF8')::jsonb END AS payload,
       o.payload AS body, r.clear AS refs, e.only_subscription_id AS subscription, e.created_at
  FROM webhook_tenant_outbox o
  JOIN webhook_events e ON e.id = o.event_id
  LEFT JOIN webhook_references r ON r.event_id = e.id
 ORDER BY o.id;

DROP VIEW webhook_outboxes;
DROP VIEW webhook_tenant_idempotency_keys;
DROP INDEX webhook_tenant_idempotency_keys_of_tenant;

-- The sequence goes with its table, so a new one continues it. Nobody draws from it while the outboxes and the tenants are locked.
SELECT set_config('fencepost.next_position', nextval('webhook_outbox_id_seq')::text, true);
ALTER TABLE webhook_tenant_outbox ALTER id DROP DEFAULT;
DROP TABLE webhook_outbox;
DROP FUNCTION webhook_forward_outbox_row;
DROP TRIGGER webhook_durable ON webhook_tenant_outbox;
ALTER TABLE webhook_tenant_outbox ALTER id ADD GENERATED ALWAYS AS IDENTITY (SEQUENCE NAME webhook_outbox_id_seq);
SELECT setval('webhook_outbox_id_seq', current_setting('fencepost.next_position')::bigint, false);
