-- Joining and leaving a fleet. These statements run as a database administrator.

-- name: list_missing_rights
-- The GRANT statements for the rights that the login lacks.
-- They are used only to explain an error, not as a check,
-- because hosted servers grant some of these rights through roles of their own.
SELECT format(statement, current_user, current_database())
  FROM pg_roles me
 CROSS JOIN LATERAL (VALUES
       ('GRANT fencepost_owner TO %%I', pg_has_role(to_regrole('fencepost_owner'), 'USAGE')),
       ('GRANT CREATE, TEMPORARY ON DATABASE %%2$I TO %%1$I',
        has_database_privilege(current_database(), 'CREATE')
        AND has_database_privilege(current_database(), 'TEMPORARY')),
       ('ALTER ROLE %%I REPLICATION', NOT %(is_owner)s OR me.rolreplication),
       ('GRANT SET ON PARAMETER session_replication_role TO %%I',
        %(is_owner)s OR has_parameter_privilege('session_replication_role', 'SET')),
       ('GRANT pg_create_subscription TO %%I',
        %(is_owner)s OR pg_has_role(to_regrole('pg_create_subscription'), 'USAGE')),
       -- PostgreSQL 15 has no pg_create_subscription, so subscribing needs a superuser there.
       ('ALTER ROLE %%I SUPERUSER', %(is_owner)s OR to_regrole('pg_create_subscription') IS NOT NULL)
       ) AS rights(statement, is_granted)
 WHERE me.rolname = current_user AND NOT me.rolsuper AND NOT is_granted

-- name: set_replica_role
SET LOCAL session_replication_role = replica

-- name: read_this_node_name
SELECT name FROM webhook_this_node

-- name: read_fleet_id
SELECT fleet FROM webhook_this_node

-- name: list_kinds_of_existing_data
SELECT what FROM (VALUES ('subscriptions', EXISTS (SELECT FROM webhook_subscriptions)),
                         ('events', EXISTS (SELECT FROM webhook_events)),
                         ('tenants', EXISTS (SELECT FROM webhook_tenants)),
                         ('event types', EXISTS (SELECT FROM webhook_event_types)),
                         ('sources', EXISTS (SELECT FROM webhook_sources)),
                         ('users', EXISTS (SELECT FROM webhook_users)),
                         ('tokens', EXISTS (SELECT FROM webhook_api_tokens))) AS own(what, has_rows)
 WHERE has_rows

-- name: insert_node_row
INSERT INTO webhook_nodes AS n (name, address, is_owner) VALUES (%(name)s, %(address)s, %(is_owner)s)
    ON CONFLICT (name) DO UPDATE SET address = excluded.address
RETURNING n.id

-- name: set_this_node_name
INSERT INTO webhook_this_node (name, fleet) VALUES (%(name)s, %(fleet)s)
    ON CONFLICT (is_only_row) DO UPDATE SET name = excluded.name, fleet = excluded.fleet

-- name: list_fleet_triggers
SELECT t.tgname, c.relname FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid
 WHERE starts_with(t.tgname, 'webhook_fleet_') AND c.relnamespace = current_schema()::regnamespace

-- name: create_common_triggers
CREATE OR REPLACE TRIGGER webhook_fleet_place AFTER INSERT ON webhook_tenants
    FOR EACH ROW EXECUTE FUNCTION webhook_place_tenant();
ALTER TABLE webhook_tenants ENABLE ALWAYS TRIGGER webhook_fleet_place;
CREATE OR REPLACE TRIGGER webhook_fleet_admit BEFORE INSERT ON webhook_tenant_outbox
    FOR EACH ROW WHEN (NEW.tenant IS NOT NULL) EXECUTE FUNCTION webhook_admit_event();

-- name: create_edit_recording_trigger
CREATE OR REPLACE TRIGGER webhook_fleet_note AFTER INSERT OR UPDATE OR DELETE ON {table}
    FOR EACH ROW EXECUTE FUNCTION webhook_note_edit()

-- name: create_copy_guard_trigger
-- Guard a replicated table against changes on this node.
-- The role fencepost_owner is exempt, because migrations and Fencepost's own functions run as it.
CREATE OR REPLACE TRIGGER webhook_fleet_guard BEFORE INSERT OR UPDATE OR DELETE ON {table}
    FOR EACH ROW WHEN (current_user <> 'fencepost_owner') EXECUTE FUNCTION webhook_guard_copy({learned})

-- name: create_replica_triggers
-- Ordinary triggers do not fire for replicated rows.
-- These replica triggers keep the node's own tables in sync with its copies.
CREATE OR REPLACE TRIGGER webhook_fleet_arrival BEFORE INSERT OR UPDATE ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_copy_subscription();
CREATE OR REPLACE TRIGGER webhook_fleet_flow AFTER INSERT OR UPDATE ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_flow();
ALTER TABLE webhook_subscriptions ENABLE REPLICA TRIGGER webhook_fleet_arrival,
    ENABLE REPLICA TRIGGER webhook_fleet_flow;

CREATE OR REPLACE TRIGGER webhook_fleet_arrival BEFORE UPDATE ON webhook_tenants
    FOR EACH ROW EXECUTE FUNCTION webhook_copy_tenant();
CREATE OR REPLACE TRIGGER webhook_fleet_flow AFTER INSERT ON webhook_tenants
    FOR EACH ROW EXECUTE FUNCTION webhook_add_tenant_flow();
CREATE OR REPLACE TRIGGER webhook_fleet_removal AFTER UPDATE ON webhook_tenants
    FOR EACH ROW WHEN (NEW.removed_at IS DISTINCT FROM OLD.removed_at) EXECUTE FUNCTION webhook_note_removal();
ALTER TABLE webhook_tenants ENABLE REPLICA TRIGGER webhook_fleet_arrival, ENABLE REPLICA TRIGGER webhook_fleet_flow,
    ENABLE REPLICA TRIGGER webhook_fleet_removal;

CREATE OR REPLACE TRIGGER webhook_fleet_version AFTER INSERT OR UPDATE OR DELETE ON webhook_event_types
    FOR EACH ROW EXECUTE FUNCTION webhook_change_catalogue_version();
ALTER TABLE webhook_event_types ENABLE REPLICA TRIGGER webhook_fleet_version;

-- name: create_event_refusing_triggers
CREATE TRIGGER webhook_fleet_left BEFORE INSERT ON webhook_outbox
    FOR EACH ROW EXECUTE FUNCTION webhook_refuse_event({name}, {address});
CREATE TRIGGER webhook_fleet_left BEFORE INSERT ON webhook_tenant_outbox
    FOR EACH ROW EXECUTE FUNCTION webhook_refuse_event({name}, {address});

-- name: add_resident_tenants
INSERT INTO webhook_residents (tenant) SELECT t.id FROM webhook_tenants t WHERE coalesce(t.node, %(owner)s) = %(name)s
    ON CONFLICT DO NOTHING

-- name: configure_replication_session
-- Pin the text formats of dates and floats,
-- so that the node reads exactly what the owner wrote, whatever either database's settings are.
SET statement_timeout = 0; SET lock_timeout = 0; SET idle_in_transaction_session_timeout = 0;
SET DateStyle = ISO; SET IntervalStyle = postgres; SET extra_float_digits = 1

-- name: create_replication_slot
CREATE_REPLICATION_SLOT {} LOGICAL pgoutput (SNAPSHOT 'use')

-- name: list_column_names
SELECT attname FROM pg_attribute WHERE attrelid = %(table)s::regclass AND attnum > 0 AND NOT attisdropped
 ORDER BY attnum

-- name: upsert_copied_rows
INSERT INTO {table} ({columns}) SELECT {columns} FROM {copied} ON CONFLICT (id) DO UPDATE SET ({columns}) = ({excluded})

-- name: remove_rows_unknown_to_owner
-- Remove the subscriptions and tenants that the owner lacks, which happens only if a failover or a restore lost them.
-- A tenant is deleted instead of marked as removed, or its row would conflict when the owner creates it again.
UPDATE webhook_subscriptions s SET removed_at = fencepost_now(), config_version = config_version + 1
 WHERE s.removed_at IS NULL AND NOT EXISTS (SELECT FROM copied_webhook_subscriptions c WHERE c.id = s.id);
WITH
gone AS (DELETE FROM webhook_tenants t
          WHERE NOT EXISTS (SELECT FROM copied_webhook_tenants c WHERE c.id = t.id) RETURNING t.id),
flows AS (DELETE FROM webhook_tenant_flows f USING gone WHERE f.tenant = gone.id)
DELETE FROM webhook_residents r USING gone WHERE r.tenant = gone.id

-- name: clear_late_subscriptions
-- A new node has fanned out nothing yet, so no subscription can have missed events on it.
DELETE FROM webhook_late_subscriptions

-- name: read_pg_subscriptions
SELECT subname, obj_description(oid, 'pg_subscription') FROM pg_subscription
 WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
   AND %(publication)s = ANY (subpublications)

-- name: read_replication_url
-- Only a superuser may read a PostgreSQL subscription's connection string.
SELECT subconninfo FROM pg_subscription
 WHERE subname = %(name)s AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())

-- name: comment_on_pg_subscription
COMMENT ON SUBSCRIPTION {name} IS {comment}

-- name: disable_pg_subscription
ALTER SUBSCRIPTION {name} DISABLE

-- name: disable_statement_logging
-- Keep CREATE SUBSCRIPTION out of the server's log, because its connection string may contain a password.
SELECT set_config(name, setting, false)
  FROM (VALUES ('log_statement', 'none'), ('log_min_error_statement', 'panic'), ('log_min_duration_statement', '-1'))
       AS s(name, setting)
 WHERE has_parameter_privilege(name, 'SET')

-- name: create_pg_subscription
-- Turn off the streaming of uncommitted transactions.
-- It would send the node every large transaction of the owner, although few touch the copied tables.
CREATE SUBSCRIPTION {name} CONNECTION {source} PUBLICATION {of}
  WITH (create_slot = false, copy_data = false, slot_name = {slot}, streaming = off, synchronous_commit = on)

-- name: drop_pg_subscription
-- Detach the replication slot first,
-- so that the PostgreSQL subscription can be dropped without a connection to the owner.
ALTER SUBSCRIPTION {name} DISABLE; ALTER SUBSCRIPTION {name} SET (slot_name = NONE); DROP SUBSCRIPTION {name}

-- name: terminate_wal_sender
SELECT pg_terminate_backend(active_pid, 5000) FROM pg_replication_slots WHERE slot_name = %(slot)s AND active

-- name: drop_replication_slot
SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = %(slot)s

-- name: lock_node
-- Lock the node's row, so that no tenant is created on it or moved there while it leaves.
SELECT FROM webhook_nodes WHERE name = %(name)s FOR UPDATE

-- name: list_tenants_of_node
SELECT id FROM webhook_tenants WHERE node = %(name)s AND removed_at IS NULL ORDER BY id

-- name: find_moving_tenant
SELECT tenant FROM webhook_moves WHERE %(name)s IN (source, target) LIMIT 1

-- name: list_unfinished_work
SELECT what FROM (VALUES
       ('a tenant that is being moved', EXISTS (SELECT FROM webhook_residents WHERE state IN ('arriving', 'leaving'))),
       ('a tenant whose removal has not reached it',
        EXISTS (SELECT FROM webhook_residents r JOIN webhook_tenants t ON t.id = r.tenant
                 WHERE r.state = 'here' AND t.removed_at IS NULL AND t.node = (SELECT name FROM webhook_this_node))),
       ('events that are not fanned out', EXISTS (SELECT FROM webhook_outboxes)),
       ('unfinished deliveries',
        EXISTS (SELECT FROM webhook_deliveries d JOIN webhook_subscriptions s ON s.id = d.subscription_id
                 WHERE d.next_attempt_at IS NOT NULL AND s.removed_at IS NULL)),
       ('dead letters that are not discarded', EXISTS (SELECT FROM webhook_deliveries d
                                                        WHERE {is_undiscarded_dead_letter})),
       ('payloads of removed tenants to erase', EXISTS (SELECT FROM webhook_erasures)
                                                OR EXISTS (SELECT FROM webhook_removals WHERE last_id IS NOT NULL))
       ) AS unfinished(what, has_rows)
 WHERE has_rows

-- name: list_subscribed_tenants
SELECT DISTINCT tenant FROM webhook_subscriptions WHERE tenant <> '*'

-- name: delete_copied_credentials
-- Delete the copied credentials: revocations no longer reach a node that has left.
-- Keep the subscriptions, because the node's history refers to them.
DELETE FROM webhook_signing_secrets; DELETE FROM webhook_users; DELETE FROM webhook_api_tokens;
DELETE FROM webhook_tenant_tokens; DELETE FROM webhook_tenant_sessions; DELETE FROM webhook_reports;
UPDATE webhook_subscriptions SET removed_at = fencepost_now(), config_version = config_version + 1
 WHERE removed_at IS NULL

-- name: reassign_tenants_to_owner
WITH moved AS (UPDATE webhook_tenants SET node = NULL WHERE node = %(name)s RETURNING id)
INSERT INTO webhook_residents (tenant) SELECT id FROM moved
    ON CONFLICT (tenant) DO UPDATE SET state = 'here', peer = NULL

-- name: remove_from_former_nodes
UPDATE webhook_tenants SET former_nodes = array_remove(former_nodes, %(name)s) WHERE %(name)s = ANY (former_nodes)

-- name: remove_node
DELETE FROM webhook_nodes WHERE name = %(name)s

-- name: delete_fleet_state
UPDATE webhook_tenants SET node = NULL, former_nodes = '{}' WHERE node IS NOT NULL OR former_nodes <> '{}';
DELETE FROM webhook_residents; DELETE FROM webhook_moves; DELETE FROM webhook_nodes;
DELETE FROM webhook_new_edits; DELETE FROM webhook_edits;
DELETE FROM webhook_late_subscriptions; DELETE FROM webhook_placements
