-- Tenants. A tenant that only has events gets its row in webhook_tenants when it is first changed.

-- name: tenant_columns
id, t.max_in_flight, t.rate_limit_per_second, t.paused_reason, t.created_at, t.removed_at, t.erased_at,
coalesce(t.contacts, ARRAY[]::text[]) AS contacts, coalesce(t.features, ARRAY[]::text[]) AS features,
t.name, ARRAY(SELECT DISTINCT c.value FROM jsonb_each_text(t.portal_contacts) c ORDER BY 1) AS portal_contacts,
t.max_endpoints

-- name: get_tenant
SELECT {tenant_columns}
  FROM (SELECT %(id)s::text AS id) i
  LEFT JOIN webhook_tenants t USING (id)
 WHERE t.id IS NOT NULL OR i.id = (SELECT min(e.tenant) FROM webhook_events e WHERE e.tenant >= i.id)

-- name: get_tenants
SELECT {tenant_columns} FROM unnest(%(ids)s::text[]) AS i(id) LEFT JOIN webhook_tenants t USING (id)

-- name: list_tenants
-- A skip scan over the tenants and the events.
-- The recursion yields the tenant ids in order, and stops when the page is full.
WITH RECURSIVE
named AS NOT MATERIALIZED (SELECT e.tenant AS id FROM webhook_events e WHERE e.tenant IS NOT NULL),
walk(place) AS (
    SELECT {nearest}((SELECT id FROM webhook_tenants WHERE {keyset} ORDER BY {order} LIMIT 1),
                     (SELECT id FROM named WHERE {keyset} ORDER BY {order} LIMIT 1))
    UNION ALL
    SELECT {nearest}((SELECT id FROM webhook_tenants WHERE id {beyond} w.place ORDER BY {order} LIMIT 1),
                     (SELECT id FROM named WHERE id {beyond} w.place ORDER BY {order} LIMIT 1))
      FROM walk w
     WHERE w.place IS NOT NULL
)
SELECT {tenant_columns}
  FROM (SELECT w.place AS id FROM walk w
         WHERE w.place IS NOT NULL
           AND (%(with_removed)s OR (SELECT t.removed_at FROM webhook_tenants t WHERE t.id = w.place) IS NULL)
         LIMIT %(limit)s) page
  LEFT JOIN webhook_tenants t USING (id)
 ORDER BY {order}

-- name: search_tenants
-- Search only the tenants that have a row. A tenant that only has events can be found by its full id, with get_tenant.
SELECT {tenant_columns}
  FROM (SELECT * FROM webhook_tenants t
         WHERE t.removed_at IS NULL AND {has_text_in_id_or_name}
         ORDER BY array_position(%(first)s::text[], t.id::text COLLATE "C"), coalesce(t.name, t.id) COLLATE "C", t.id
         LIMIT %(limit)s) t

-- name: read_tenant_health
-- last_success_at is exact if the success is among the tenant's newest 1000 deliveries, or an incident has seen it.
-- Otherwise the statistics (webhook_rollups) give its minute or hour.
WITH
subs AS MATERIALIZED (SELECT s.id, s.tenant_since FROM webhook_subscriptions s
                       WHERE s.tenant = %(id)s AND s.removed_at IS NULL),
recent AS MATERIALIZED (
    SELECT max(d.updated_at) FILTER (WHERE d.current_state = 'DELIVERED' AND NOT fencepost_is_test(d.event_type)) AS at
      FROM (SELECT d.updated_at, d.current_state, d.event_type FROM webhook_deliveries d
             WHERE d.tenant = %(id)s ORDER BY d.id DESC LIMIT 1000) d
)
SELECT (SELECT count(*) FROM subs) AS endpoints,
       (SELECT min(f.began_at)
          FROM subs s JOIN webhook_open_incidents f ON f.subscription_id = s.id) AS failing_since,
       greatest(recent.at, (
           SELECT max(i.last_success_at)
             FROM (SELECT i.subscription_id, i.last_success_at FROM webhook_incidents i
                    WHERE i.tenant = %(id)s ORDER BY i.id DESC LIMIT 1000) i
             JOIN subs s ON s.id = i.subscription_id), (
           SELECT max(r.starts_at)
             FROM subs s
            CROSS JOIN unnest(ARRAY[1, 60]) AS l(minutes)
            CROSS JOIN LATERAL (
                  SELECT r.starts_at FROM webhook_rollups r
                   WHERE r.subscription_id = s.id AND r.minutes = l.minutes AND r.delivered > 0
                     AND r.starts_at >= greatest(recent.at, s.tenant_since, '-infinity')
                   ORDER BY r.starts_at DESC LIMIT 1) r)) AS last_success_at
  FROM recent

-- name: count_events_to_erase
SELECT count(*)
  FROM ((SELECT FROM webhook_erasures q WHERE q.tenant = %(id)s ORDER BY q.due_at LIMIT %(maximum)s)
        UNION ALL
        (SELECT FROM webhook_events e
          WHERE e.tenant = %(id)s AND e.id > (SELECT r.last_id FROM webhook_removals r WHERE r.tenant = %(id)s)
          ORDER BY e.id LIMIT %(maximum)s)
        LIMIT %(maximum)s) c

-- name: register_tenant
INSERT INTO webhook_tenants (id) VALUES (%(id)s) ON CONFLICT DO NOTHING

-- name: has_events_or_refused_rows
-- Whether a tenant has events, or rows that the relay refused.
-- It may have them without a row in webhook_tenants, because publishing creates none.
SELECT EXISTS (SELECT FROM webhook_events WHERE tenant = %(id)s)
    OR EXISTS (SELECT FROM webhook_source_refusals WHERE tenant = %(id)s AND state <> 'discarded')

-- name: is_known_tenant
SELECT EXISTS (SELECT FROM webhook_tenants WHERE id = %(id)s)
    OR (SELECT true FROM webhook_events WHERE tenant = %(id)s ORDER BY tenant, id LIMIT 1) IS TRUE

-- name: has_sources
SELECT EXISTS (SELECT FROM webhook_sources)

-- name: lock_tenant
SELECT FROM webhook_tenants WHERE id = %(id)s FOR NO KEY UPDATE

-- name: read_is_tenant_paused
SELECT {is_tenant_paused} FROM webhook_tenants n WHERE id = %(id)s

-- name: is_erasure_scan_running
SELECT last_id IS NOT NULL FROM webhook_removals WHERE tenant = %(id)s

-- name: restore_removed_tenant
-- From now on, the tenants' views hide whatever is older than recreated_at.
UPDATE webhook_tenants
   SET removed_at = NULL, erased_at = NULL, paused_at = NULL, resumed_at = NULL,
       created_at = fencepost_now(), recreated_at = fencepost_now()
 WHERE id = %(id)s

-- name: save_tenant_settings
UPDATE webhook_tenants SET max_in_flight = %(max_in_flight)s, rate_limit_per_second = %(rate_limit_per_second)s,
       max_endpoints = %(max_endpoints)s, contacts = %(contacts)s, features = %(features)s,
       name = %(name)s, is_name_fixed = coalesce(%(is_name_fixed)s, is_name_fixed),
       portal_contacts = portal_contacts - ARRAY(SELECT c.key FROM jsonb_each_text(portal_contacts) c
                                                  WHERE c.value = ANY (%(remove_portal_contacts)s))
 WHERE id = %(id)s

-- name: set_portal_contact
SELECT webhook_set_portal_contact(%(guest)s, %(is_wanted)s, %(maximum)s::integer)

-- name: pause_tenant
UPDATE webhook_tenants SET paused_reason = %(reason)s, is_reason_hidden = false, paused_at = fencepost_now()
 WHERE id = %(id)s

-- name: resume_tenant
UPDATE webhook_tenants SET paused_reason = NULL, resumed_at = fencepost_now() WHERE id = %(id)s

-- name: erase_endpoints
-- Keep only the header of the sealed URL (see sealing.py), because key rotation reads the key id of every row.
UPDATE webhook_subscriptions
   SET endpoint_sealed = substring(endpoint_sealed FOR 66 + get_byte(endpoint_sealed, 5)),
       endpoint_origin = '(erased)', endpoint_masked = '(erased)', headers_sealed = NULL, header_names = '{}',
       oauth2 = NULL, oauth2_sealed = NULL, certificate_subject = NULL,
       certificate_expires_at = NULL, certificate_sealed = NULL, certificate_authority = NULL,
       filter = NULL, transform = NULL,
       stop_cause = CASE WHEN removed_at IS NULL THEN 'tenant_removed' ELSE stop_cause END,
       removed_at = coalesce(removed_at, fencepost_now()), config_version = config_version + 1,
       updated_at = fencepost_now()
 WHERE tenant = %(id)s

-- name: erase_secrets
DELETE FROM webhook_signing_secrets k USING webhook_subscriptions s WHERE s.tenant = %(id)s AND k.subscription_id = s.id

-- name: cancel_bulk_actions
UPDATE {table} SET state = 'CANCELLED', finished_at = fencepost_now()
 WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED')
   AND (tenant = %(id)s OR filter -> 'tenant' = jsonb_build_array(%(id)s::text))

-- name: remove_tenant
-- Setting removed_at fires triggers that erase its name and its people, and start the erasure of the rest.
-- The pause and limits are cleared, because they would only delay ending the tenant's deliveries.
UPDATE webhook_tenants
   SET removed_at = fencepost_now(), paused_reason = NULL, max_in_flight = NULL, rate_limit_per_second = NULL,
       max_endpoints = NULL, contacts = '{}', features = '{}'
 WHERE id = %(id)s

-- name: next_tenant_to_erase
-- Choose a removed tenant at random, so that a large or failing erasure does not hold up other tenants' erasures.
SELECT p.tenant
  FROM (SELECT r.tenant FROM webhook_removals r WHERE r.last_id IS NOT NULL
        UNION ALL
        (SELECT q.tenant FROM webhook_erasures q WHERE q.due_at <= (SELECT fencepost_now()) ORDER BY q.due_at LIMIT 1)
        UNION ALL
        (SELECT q.tenant FROM webhook_erasures q WHERE q.due_at <= (SELECT fencepost_now())
          ORDER BY q.due_at DESC LIMIT 1)) p
 ORDER BY random()
 LIMIT 1

-- name: erase_batch
SELECT webhook_erase_removed(%(id)s, %(maximum)s::integer)
