-- Reads a fleet, and takes a node out of it. The statements are for the schema of 0.8.0, and run as the login itself.

-- name: list_nodes
SELECT n.name, n.id, n.address, n.is_owner, n.name = (SELECT t.name FROM webhook_this_node t) AS is_here
  FROM webhook_nodes n ORDER BY n.is_owner DESC, n.name

-- name: configure_transaction
-- The settings end with the transaction, because a node's address may be a pooler's.
SELECT set_config('search_path', quote_ident(%(schema)s) || ', pg_temp', true),
       set_config('statement_timeout', '0', true), set_config('idle_in_transaction_session_timeout', '0', true)

-- name: try_migration_lock
SELECT pg_try_advisory_xact_lock(%(key)s)

-- name: has_running_programs
SELECT EXISTS (SELECT FROM pg_stat_activity
                WHERE datname = current_database() AND application_name ~ '^fencepost (worker|web)')

-- name: find_moving_tenant
SELECT tenant FROM webhook_moves
UNION ALL SELECT tenant FROM webhook_parcels
UNION ALL SELECT tenant FROM webhook_residents WHERE state IN ('arriving', 'leaving')
LIMIT 1

-- name: find_subscription_with_stray_deliveries
-- A subscription that was given to a tenant of another node has left its earlier deliveries here.
SELECT s.name
  FROM webhook_subscriptions s JOIN webhook_tenants t ON t.id = s.tenant
 WHERE s.removed_at IS NULL
   AND coalesce(t.node, (SELECT n.name FROM webhook_nodes n WHERE n.is_owner)) <> (SELECT h.name FROM webhook_this_node h)
   AND EXISTS (SELECT FROM webhook_deliveries d
                WHERE d.subscription_id = s.id
                  AND (d.next_attempt_at IS NOT NULL OR d.dead_at IS NOT NULL AND d.discarded_at IS NULL))
 LIMIT 1

-- name: has_missed_events
-- Whether a subscription arrived late, and still lacks the deliveries that it missed.
SELECT EXISTS (SELECT FROM webhook_late_subscriptions WHERE last_id IS NOT NULL)

-- name: pin_text_formats
SELECT set_config('TimeZone', 'UTC', true), set_config('bytea_output', 'hex', true),
       set_config('extra_float_digits', '1', true)

-- name: hash_copies
-- A hash of all that the nodes share, without the columns that each node writes for itself.
SELECT bit_xor(('x' || encode(substr(sha256(convert_to(copied::text, 'UTF8')), 1, 8), 'hex'))::bit(64))::text
  FROM (SELECT to_jsonb(r.id) FROM webhook_nodes r
        UNION ALL SELECT to_jsonb(r.id) FROM webhook_sending_holds r WHERE r.released_at IS NULL
        UNION ALL SELECT to_jsonb(r) - 'erased_at' FROM webhook_tenants r
        UNION ALL SELECT to_jsonb(r) - 'created_at' - 'updated_at' - 'tenant_since' - 'types_since' FROM webhook_subscriptions r
        UNION ALL SELECT to_jsonb(r) FROM webhook_signing_secrets r
        UNION ALL SELECT to_jsonb(r) FROM webhook_wrapped_keys r
        UNION ALL SELECT to_jsonb(r) FROM webhook_event_types r
        UNION ALL SELECT to_jsonb(r) FROM webhook_users r
        UNION ALL SELECT to_jsonb(r) - 'last_seen_at' FROM webhook_sessions r
        UNION ALL SELECT to_jsonb(r) FROM webhook_login_links r
        UNION ALL SELECT to_jsonb(r) - 'last_used_at' FROM webhook_api_tokens r
        UNION ALL SELECT to_jsonb(r) - 'last_used_at' FROM webhook_tenant_tokens r
        UNION ALL SELECT to_jsonb(r) FROM webhook_tenant_sessions r) AS copies(copied)

-- name: list_homes
-- A removed tenant has no home.
SELECT t.id, CASE WHEN t.removed_at IS NULL THEN coalesce(t.node, (SELECT n.name FROM webhook_nodes n WHERE n.is_owner)) END
  FROM webhook_tenants t

-- name: list_tenants_with_events
WITH RECURSIVE found AS (
    SELECT min(e.tenant) AS tenant FROM webhook_events e WHERE e.tenant IS NOT NULL
    UNION ALL
    SELECT (SELECT min(e.tenant) FROM webhook_events e WHERE e.tenant > f.tenant) FROM found f WHERE f.tenant IS NOT NULL
)
SELECT tenant FROM found WHERE tenant IS NOT NULL

-- name: list_sources
SELECT id, name, url_sealed, outbox_schema AS schema, keep_seconds FROM webhook_sources ORDER BY name

-- name: has_relayed_events
SELECT EXISTS (SELECT FROM webhook_events WHERE node = %(host)s AND relayed_at IS NOT NULL AND erased_at IS NULL)

-- name: list_tenants_of_refused_rows
SELECT DISTINCT tenant FROM webhook_source_refusals WHERE source_id = %(id)s AND state <> 'discarded' AND tenant IS NOT NULL

-- name: list_tenants_of_waiting_rows
-- This runs on a source.
SELECT tenant::text FROM {table} WHERE {is_unrelayed} GROUP BY 1 ORDER BY min(id)

-- name: delete_source
DELETE FROM webhook_sources WHERE id = %(id)s

-- name: drop_slots
SELECT pg_drop_replication_slot(s.slot_name)
  FROM pg_replication_slots s
 WHERE s.database = current_database() AND s.slot_name = ANY (%(slots)s)
   AND CASE WHEN s.active THEN pg_terminate_backend(s.active_pid, 5000) END IS NOT FALSE

-- name: list_statements_that_end_replication
-- Without its slot, a subscription is dropped in the transaction, and the owner is not contacted.
SELECT format('ALTER SUBSCRIPTION %%1$I DISABLE; ALTER SUBSCRIPTION %%1$I SET (slot_name = NONE); DROP SUBSCRIPTION %%1$I', s.subname)
  FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid
 WHERE d.datname = current_database() AND %(publication)s = ANY (s.subpublications)
UNION ALL
SELECT format('DROP PUBLICATION %%I', p.pubname) FROM pg_publication p WHERE p.pubname = %(publication)s
UNION ALL
SELECT format('DROP TRIGGER %%I ON %%s', t.tgname, c.oid::regclass)
  FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid
 WHERE t.tgname ^@ 'webhook_fleet_' AND c.relnamespace = to_regnamespace(quote_ident(current_schema()))

-- name: note_foreign_tenants
CREATE TEMPORARY TABLE foreign_tenants ON COMMIT DROP AS
SELECT f.id COLLATE "C" AS id, f.home, %(actor)s::text AS actor FROM unnest(%(ids)s::text[], %(homes)s::text[]) AS f(id, home)

-- name: remove_foreign_tenants
-- As a tenant's removal, except that it starts no erasure: the relay would delete the tenant's rows from the sources.
INSERT INTO webhook_tenants (id) SELECT f.id FROM foreign_tenants f ON CONFLICT DO NOTHING;

UPDATE webhook_subscriptions s
   SET endpoint_sealed = substring(s.endpoint_sealed FOR 66 + get_byte(s.endpoint_sealed, 5)),   -- key rotation reads the header
       endpoint_origin = '(erased)', endpoint_masked = '(erased)', headers_sealed = NULL, header_names = '{}',
       oauth2 = NULL, oauth2_sealed = NULL, certificate_subject = NULL, certificate_expires_at = NULL,
       certificate_sealed = NULL, certificate_authority = NULL, filter = NULL, transform = NULL,
       stop_cause = CASE WHEN s.removed_at IS NULL THEN 'tenant_removed' ELSE s.stop_cause END,
       removed_at = coalesce(s.removed_at, fencepost_now()), config_version = s.config_version + 1,
       updated_at = fencepost_now()
  FROM foreign_tenants f WHERE s.tenant = f.id;
DELETE FROM webhook_signing_secrets k USING webhook_subscriptions s, foreign_tenants f
 WHERE k.subscription_id = s.id AND s.tenant = f.id;
-- The API's stored responses are encrypted, so any of them may hold such a URL or secret. Their keys stay taken.
UPDATE webhook_answers SET answer = NULL WHERE tenant = '' AND EXISTS (SELECT FROM foreign_tenants);
DELETE FROM webhook_tenant_sessions s USING foreign_tenants f WHERE s.tenant = f.id;
UPDATE webhook_tenant_tokens k SET revoked_at = fencepost_now() FROM foreign_tenants f WHERE k.tenant = f.id AND k.revoked_at IS NULL;

ALTER TABLE webhook_tenants DISABLE TRIGGER webhook_tenants_sources;
UPDATE webhook_tenants t
   SET removed_at = fencepost_now(), erased_at = fencepost_now(), paused_reason = NULL, told_reason = NULL,
       max_in_flight = NULL, rate_limit_per_second = NULL, contacts = '{}', features = '{}'
  FROM foreign_tenants f WHERE t.id = f.id;
ALTER TABLE webhook_tenants ENABLE TRIGGER webhook_tenants_sources;
DELETE FROM webhook_removals r USING foreign_tenants f WHERE r.tenant = f.id;

INSERT INTO webhook_operator_actions (actor, action, target, params, affected, outcome)
SELECT f.actor, 'tenant.remove', f.id, jsonb_build_object('reason', 'it lives on the former node ' || f.home), 1, 'done'
  FROM foreign_tenants f ORDER BY f.id

-- name: forget_nodes
UPDATE webhook_tenants SET node = NULL WHERE node IS NOT NULL;
DELETE FROM webhook_nodes
