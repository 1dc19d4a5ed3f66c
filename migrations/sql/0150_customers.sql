CREATE FUNCTION webhook_tenant_since() RETURNS timestamptz
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN (SELECT t.recreated_at FROM webhook_tenants t WHERE t.id = fencepost_tenant());
END $$;

-- A filter and the expiry of dead letters discard too, but give other reasons.
CREATE VIEW webhook_retracted_events AS
SELECT e.id AS event_id
  FROM webhook_events e
 WHERE (SELECT bool_and(CASE WHEN d.discarded_at IS NULL THEN false
                             ELSE (SELECT true FROM webhook_delivery_attempts a
                                    WHERE a.delivery_id = d.id AND a.http_status_code IS NOT NULL LIMIT 1) IS NULL END)
               AND bool_or(CASE WHEN d.dead_reason ^@ 'discarded'
                                THEN (SELECT true FROM webhook_discards own
                                       WHERE own.tenant = d.tenant AND d.dead_reason = 'discarded: ' || own.reason
                                         AND d.discarded_at BETWEEN own.started_at AND coalesce(own.finished_at, 'infinity')
                                       LIMIT 1) IS NULL END)
          FROM (SELECT d.id, d.tenant, d.discarded_at, d.dead_reason FROM webhook_deliveries d WHERE d.event_id = e.id OFFSET 0) d
         WHERE d.tenant = e.tenant);

-- The same events as in the worker's read_schemas_to_enforce, and those that still wait for the fan-out.
CREATE VIEW webhook_unproven_events AS
SELECT e.id AS event_id, f.created_at IS NOT NULL AS is_mismatch
  FROM webhook_events e
 CROSS JOIN LATERAL (SELECT t.updated_at FROM webhook_event_types t
                      WHERE t.name = e.event_type COLLATE "C" AND t.validation = 'refuse' OFFSET 0) t
  LEFT JOIN LATERAL (SELECT f.created_at FROM webhook_schema_findings f WHERE f.event_id = e.id OFFSET 0) f ON true
 WHERE CASE WHEN e.sealed_by = 'relay' THEN false
            WHEN e.sealed_by = 'producer' AND (t.updated_at <= e.created_at OR t.updated_at > f.created_at) IS NOT TRUE THEN false
            ELSE f.created_at IS NOT NULL
                 OR (SELECT true FROM webhook_unchecked_events u WHERE u.event_id = e.id)
                 OR (SELECT true FROM webhook_tenant_outbox o WHERE o.event_id = e.id LIMIT 1) END;

CREATE VIEW webhook_withheld_events AS
SELECT e.id AS event_id
  FROM webhook_published_events e
 WHERE CASE WHEN fencepost_is_held(e.event_type, (SELECT webhook_held_types())) OR e.is_discarded
                 OR (SELECT true FROM webhook_unproven_events u WHERE u.event_id = e.id)
            THEN (SELECT true
                    FROM (SELECT d.id, d.tenant FROM webhook_deliveries d WHERE d.event_id = e.id OFFSET 0) d
                   WHERE d.tenant = e.tenant
                     AND (SELECT true FROM webhook_delivery_attempts a WHERE a.delivery_id = d.id AND a.state = 'DELIVERED' LIMIT 1)
                   LIMIT 1) IS NULL
            ELSE (SELECT true FROM webhook_retracted_events r WHERE r.event_id = e.id) END;

-- Tenants' views call this, and do not name the view, which would be expanded anew for each of their statements.
CREATE FUNCTION webhook_is_withheld(event uuid) RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN (SELECT true FROM webhook_withheld_events w WHERE w.event_id = event) IS NOT NULL
           AND ((SELECT e.tenant FROM webhook_events e WHERE e.id = event) <> fencepost_tenant()) IS NOT TRUE;
END $$;

-- The guests that logged in to a dashboard of 0.8.0 since revision 0141 are among the newest entries.
SELECT set_config('fencepost.after_id', (coalesce(max(id), 0) - 10000)::text, true),
       set_config('fencepost.last_id', coalesce(max(id), 0)::text, true)
  FROM webhook_operator_actions;
