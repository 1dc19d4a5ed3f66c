-- The position in the outboxes before which all events without a tenant are held, or NULL if all are. Fencepost's own are
-- never held, and are looked up in their index so that the others are not read.
CREATE FUNCTION webhook_first_unheld_without_tenant() RETURNS bigint
    LANGUAGE plpgsql STABLE SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NOT webhook_held_tenants() && ARRAY['', '*'] THEN
        RETURN 0;
    END IF;
    RETURN (SELECT min((SELECT o.id FROM webhook_outboxes o WHERE o.event_id = e.id))
              FROM webhook_events e
             WHERE e.tenant IS NULL AND e.event_type LIKE 'fencepost.%'
               AND e.id >= least((SELECT o.event_id FROM webhook_outbox o ORDER BY o.event_id LIMIT 1),
                                 (SELECT o.event_id FROM webhook_tenant_outbox o ORDER BY o.event_id LIMIT 1)));
END $$;

-- The position in the outboxes before which all events are held, or NULL if all are. One index lookup for each tenant, so that
-- a held backlog does not slow down the others.
CREATE OR REPLACE FUNCTION webhook_first_unheld() RETURNS bigint
    LANGUAGE plpgsql STABLE SET search_path FROM CURRENT
    AS $$
DECLARE
    held CONSTANT text[] := webhook_held_tenants();
BEGIN
    IF held = '{}' THEN
        RETURN 0;
    END IF;
    RETURN (WITH RECURSIVE firsts AS (
                SELECT '' COLLATE "C" AS tenant, NULL::bigint AS id
                UNION ALL
                SELECT o.* FROM firsts f
                 CROSS JOIN LATERAL (SELECT o.tenant, o.id FROM webhook_tenant_outbox o WHERE o.tenant > f.tenant
                                      ORDER BY o.tenant, o.id LIMIT 1) o)
            SELECT least((SELECT min(f.id) FROM firsts f WHERE NOT held && ARRAY[f.tenant, '*']),
                         CASE WHEN held && ARRAY['', '*'] THEN webhook_first_unheld_without_tenant()
                              ELSE least((SELECT o.id FROM webhook_tenant_outbox o WHERE o.tenant IS NULL ORDER BY o.tenant, o.id LIMIT 1),
                                         (SELECT min(o.id) FROM webhook_outbox o)) END));
END $$;
