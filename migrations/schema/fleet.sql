-- Written by `make docs`, for reading. To change the schema, add a migration.

-- The fleet's databases. Programs send their passwords to these addresses, so only an administrator may write them.
CREATE TABLE webhook_nodes (
    name text NOT NULL COLLATE pg_catalog."C",
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    address text NOT NULL,
    is_owner boolean DEFAULT false NOT NULL,
    joined_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    mark bigint DEFAULT 0 NOT NULL,
    marked_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    CONSTRAINT node_name_is_plain CHECK ((name ~ '^[a-z][a-z0-9-]{0,29}$'::text))
);
ALTER TABLE ONLY webhook_nodes
    ADD CONSTRAINT webhook_nodes_pkey PRIMARY KEY (name);
CREATE UNIQUE INDEX webhook_nodes_one_owner ON webhook_nodes USING btree (is_owner) WHERE is_owner;
GRANT SELECT ON TABLE webhook_nodes TO fencepost_worker;
GRANT SELECT ON TABLE webhook_nodes TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_nodes AS
 SELECT name,
    is_owner
   FROM webhook_nodes
  WHERE false;
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_nodes TO fencepost_tenant;


-- This database's name in its fleet.
CREATE TABLE webhook_this_node (
    is_only_row boolean DEFAULT true NOT NULL,
    name text NOT NULL COLLATE pg_catalog."C",
    fleet uuid NOT NULL,
    CONSTRAINT this_node_has_one_row CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_this_node
    ADD CONSTRAINT webhook_this_node_pkey PRIMARY KEY (is_only_row);
GRANT SELECT ON TABLE webhook_this_node TO fencepost_worker;
GRANT SELECT ON TABLE webhook_this_node TO fencepost_dashboard;


-- Whether this node takes a tenant's events. It is not copied, since a copy may lag.
CREATE TABLE webhook_residents (
    tenant text NOT NULL COLLATE pg_catalog."C",
    state text DEFAULT 'here'::text NOT NULL,
    peer text COLLATE pg_catalog."C",
    CONSTRAINT resident_state_known CHECK ((state = ANY (ARRAY['arriving'::text, 'here'::text, 'leaving'::text, 'gone'::text])))
);
ALTER TABLE ONLY webhook_residents
    ADD CONSTRAINT webhook_residents_pkey PRIMARY KEY (tenant);
GRANT SELECT ON TABLE webhook_residents TO fencepost_worker;
GRANT SELECT ON TABLE webhook_residents TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_residents AS
 SELECT tenant,
    state
   FROM webhook_residents
  WHERE (tenant = fencepost_tenant());
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_residents TO fencepost_tenant;


-- Refuses the event of a tenant that lives elsewhere. A move waits for its lock.
CREATE FUNCTION webhook_admit_event() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    is_removed boolean;
    place record;
BEGIN
    SELECT (SELECT e.mark > (SELECT n.mark FROM webhook_nodes n WHERE n.is_owner) FROM webhook_edits e
             WHERE e.kind = 'removal' AND e.subject = r.tenant AND e.tenant = r.tenant) INTO is_removed
      FROM webhook_residents r WHERE r.tenant = NEW.tenant AND r.state = 'here' FOR KEY SHARE OF r;
    IF FOUND THEN
        IF is_removed AND current_setting('fencepost.moving', true) IS DISTINCT FROM 'on' AND current_setting('role') <> 'fencepost_worker' THEN
            RAISE EXCEPTION 'tenant was removed; its events are refused until it is created again' USING ERRCODE = 'invalid_parameter_value';
        END IF;
        RETURN NEW;
    END IF;
    PERFORM pg_advisory_xact_lock_shared('webhook_residents'::regclass::oid::integer, hashtext(NEW.tenant) & 63);
    SELECT r.state, me.name AS here, n.name, n.address INTO place
      FROM webhook_this_node me
      LEFT JOIN webhook_residents r ON r.tenant = NEW.tenant
     CROSS JOIN LATERAL (SELECT coalesce((SELECT t.node FROM webhook_tenants t WHERE t.id = NEW.tenant),
                                         (SELECT o.name FROM webhook_nodes o WHERE o.is_owner))) AS listed(name)
      LEFT JOIN webhook_nodes n ON n.name = CASE
                WHEN r.state = 'arriving' THEN me.name
                WHEN r.state = 'leaving' OR r.state = 'gone' AND listed.name = me.name THEN r.peer
                ELSE listed.name END;
    IF place.name = place.here AND coalesce(place.state, 'here') = 'here' THEN   -- not created yet, or only just
        -- An older snapshot does not show that the tenant was placed since. An insert finds the row, and fails to serialize.
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            BEGIN
                INSERT INTO webhook_placements (tenant) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
                RAISE no_data_found;
            EXCEPTION WHEN no_data_found THEN   -- undoes the insert
            END;
        END IF;
        RETURN NEW;
    END IF;
    RAISE EXCEPTION 'this tenant % node % (%); publish there%',
        CASE WHEN place.state IN ('leaving', 'arriving') THEN 'is moving to' ELSE 'lives on' END, place.name, place.address,
        CASE WHEN place.state IN ('leaving', 'arriving') THEN ' in a moment' ELSE '' END
        USING ERRCODE = 'WN001', DETAIL = coalesce(place.name, '');
END $$;
REVOKE ALL ON FUNCTION webhook_admit_event() FROM PUBLIC;


-- Refuses all events on a node that has left.
CREATE FUNCTION webhook_refuse_event() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    RAISE EXCEPTION 'this node has left its fleet; publish on node % (%)', TG_ARGV[0], TG_ARGV[1]
        USING ERRCODE = 'WN001', DETAIL = TG_ARGV[0];
END $$;
REVOKE ALL ON FUNCTION webhook_refuse_event() FROM PUBLIC;


-- Records where a new tenant lives, once its producers on the owner have committed.
CREATE FUNCTION webhook_place_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    here CONSTANT text := (SELECT t.name FROM webhook_this_node t);
    owner CONSTANT text := (SELECT n.name FROM webhook_nodes n WHERE n.is_owner);
    until CONSTANT timestamptz := clock_timestamp() + interval '1 second';
BEGIN
    IF coalesce(NEW.node, owner) = here THEN
        INSERT INTO webhook_residents (tenant) VALUES (NEW.id) ON CONFLICT DO NOTHING;
    ELSIF here = owner THEN
        WHILE NOT pg_try_advisory_xact_lock('webhook_residents'::regclass::oid::integer, hashtext(NEW.id) & 63) LOOP
            IF clock_timestamp() > until THEN
                RAISE EXCEPTION 'An open transaction on node % may be publishing for this tenant. Try again when it has ended.', owner
                    USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_has_no_open_producer';
            END IF;
            PERFORM pg_sleep(0.005);
        END LOOP;
        IF EXISTS (SELECT FROM webhook_events e WHERE e.tenant = NEW.id) THEN
            RAISE EXCEPTION 'This tenant already has events on node %. Create it there, then move it.', owner
                USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_begins_with_its_events';
        END IF;
        INSERT INTO webhook_placements (tenant) VALUES (NEW.id) ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_place_tenant() FROM PUBLIC;


-- On the owner: the tenants that were created on another node.
CREATE TABLE webhook_placements (
    tenant text NOT NULL COLLATE pg_catalog."C"
);
ALTER TABLE ONLY webhook_placements
    ADD CONSTRAINT webhook_placements_pkey PRIMARY KEY (tenant);


-- Refuses writes to a copied table, except to the columns that a node may change and report.
CREATE FUNCTION webhook_guard_copy() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    owner record;
BEGIN
    IF TG_OP = 'UPDATE' AND TG_NARGS > 0 AND to_jsonb(NEW) - TG_ARGV = to_jsonb(OLD) - TG_ARGV
       AND (TG_TABLE_NAME <> 'webhook_subscriptions' OR current_setting('role') = 'fencepost_worker') THEN
        INSERT INTO webhook_reports AS r (relation, id, learned)
        SELECT TG_TABLE_NAME, NEW.id, jsonb_object_agg(c.key, c.value)
          FROM jsonb_each(to_jsonb(NEW)) c WHERE c.key = ANY (TG_ARGV || '{config_version,resumed_at}')
            ON CONFLICT (relation, id) DO UPDATE SET learned = excluded.learned;
        RETURN NEW;
    END IF;
    SELECT n.name, n.address INTO owner FROM webhook_nodes n WHERE n.is_owner;
    RAISE EXCEPTION 'node % has only a copy of this; change it on the owner, node % (%)',
        (SELECT t.name FROM webhook_this_node t), owner.name, owner.address
        USING ERRCODE = 'WN001', DETAIL = owner.name;
END $$;
REVOKE ALL ON FUNCTION webhook_guard_copy() FROM PUBLIC;


-- Such changes, until a worker has told the owner.
CREATE TABLE webhook_reports (
    relation text NOT NULL,
    id uuid NOT NULL,
    learned jsonb NOT NULL,
    since timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_reports
    ADD CONSTRAINT webhook_reports_pkey PRIMARY KEY (relation, id);
GRANT SELECT,DELETE ON TABLE webhook_reports TO fencepost_worker;
GRANT SELECT ON TABLE webhook_reports TO fencepost_dashboard;


-- On the owner: applies one.
CREATE FUNCTION webhook_take_report(relation text, id uuid, learned jsonb) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
#variable_conflict use_variable
BEGIN
    CASE relation
    WHEN 'webhook_subscriptions' THEN
        UPDATE webhook_subscriptions s
           SET state = 'paused', stop_cause = coalesce(r.stop_cause, s.stop_cause), paused_reason = r.paused_reason,
               paused_at = r.paused_at, updated_at = fencepost_now()
          FROM jsonb_populate_record(NULL::webhook_subscriptions, learned) r
         WHERE s.id = id AND s.state = 'active' AND r.state = 'paused'
           AND s.config_version = r.config_version AND s.resumed_at IS NOT DISTINCT FROM r.resumed_at;
    WHEN 'webhook_api_tokens' THEN
        UPDATE webhook_api_tokens k SET last_used_at = greatest(k.last_used_at, (learned ->> 'last_used_at')::timestamptz) WHERE k.id = id;
    WHEN 'webhook_tenant_tokens' THEN
        UPDATE webhook_tenant_tokens k SET last_used_at = greatest(k.last_used_at, (learned ->> 'last_used_at')::timestamptz) WHERE k.id = id;
    WHEN 'webhook_sessions' THEN
        UPDATE webhook_sessions s SET last_seen_at = greatest(s.last_seen_at, (learned ->> 'last_seen_at')::timestamptz) WHERE s.id = id;
    END CASE;
END $$;
REVOKE ALL ON FUNCTION webhook_take_report(relation text, id uuid, learned jsonb) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_take_report(relation text, id uuid, learned jsonb) TO fencepost_worker;


-- Adapts an arriving subscription to this node, and notes if events were fanned out without it.
CREATE FUNCTION webhook_copy_subscription() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    -- A repair can bring several edits at once.
    edited_at CONSTANT timestamptz := CASE TG_OP WHEN 'INSERT' THEN NEW.created_at ELSE least(NEW.updated_at, (
        SELECT to_timestamp(min((f -> 'until')::numeric)) FROM jsonb_array_elements(NEW.former_types) f
         WHERE f -> 'until' > coalesce(OLD.former_types -> -1 -> 'until', '0'))) END;
    -- Not webhook_holds: a repair copies the mark first.
    told_at CONSTANT timestamptz := (SELECT min(e.told_at) FROM webhook_edits e WHERE e.kind = 'events' AND e.subject = NEW.id::text
                                        AND e.mark >= extract(epoch FROM edited_at) * 1000000);
    heard_at CONSTANT timestamptz := coalesce(told_at, fencepost_now());
    is_late CONSTANT boolean := heard_at > edited_at + interval '1 second';
BEGIN
    -- The owner is migrated last. Until then it sends limits negated, and 0 for none.
    NEW.max_in_flight := nullif(abs(NEW.max_in_flight), 0);
    IF TG_OP = 'INSERT' AND EXISTS (SELECT FROM webhook_subscriptions s WHERE s.id = NEW.id) THEN
        RETURN NEW;   -- a repair, which goes on to update the row
    END IF;
    IF (NEW.event_type_patterns, NEW.former_types, NEW.tenant)
       IS DISTINCT FROM (OLD.event_type_patterns, OLD.former_types, OLD.tenant) OR NEW.tenant_patterns <> OLD.tenant_patterns THEN
        DELETE FROM webhook_late_subscriptions l WHERE l.subscription_id = NEW.id AND l.last_id IS NULL;
        INSERT INTO webhook_late_subscriptions (subscription_id, since, last_id)
        SELECT NEW.id, CASE WHEN is_late THEN edited_at ELSE heard_at END, '00000000-0000-0000-0000-000000000000'
         WHERE is_late OR told_at IS NOT NULL OR EXISTS (SELECT FROM webhook_late_subscriptions l WHERE l.subscription_id = NEW.id)
            ON CONFLICT (subscription_id) DO UPDATE SET last_id = excluded.last_id;
    END IF;
    NEW.created_at := coalesce(OLD.created_at, least(NEW.created_at, heard_at));
    IF NEW.types_since IS NOT NULL THEN
        NEW.types_since := CASE WHEN NEW.former_types = OLD.former_types THEN OLD.types_since ELSE least(NEW.types_since, fencepost_now()) END;
    END IF;
    IF NEW.tenant_since IS NOT NULL THEN
        NEW.tenant_since := coalesce(OLD.tenant_since, heard_at);
    END IF;
    NEW.updated_at := CASE WHEN NEW.config_version = OLD.config_version THEN greatest(NEW.updated_at, OLD.updated_at)
                           ELSE fencepost_now() END;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_copy_subscription() FROM PUBLIC;


-- Adapts an arriving tenant to this node, which erases its own part of a removed one.
CREATE FUNCTION webhook_copy_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    NEW.erased_at := CASE WHEN NEW.removed_at = OLD.removed_at THEN OLD.erased_at END;
    IF NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL THEN
        UPDATE webhook_replays SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR filter -> 'tenant' = jsonb_build_array(NEW.id));
        UPDATE webhook_discards SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR filter -> 'tenant' = jsonb_build_array(NEW.id));
    END IF;
    -- A node that catches up can get a removal and the next creation at once. The removal's scan must end before new events come.
    IF NEW.removed_at IS NULL AND OLD.removed_at IS NOT NULL THEN
        UPDATE webhook_removals r SET last_id = NULL WHERE r.tenant = NEW.id AND r.last_id IS NOT NULL;
        IF FOUND THEN
            INSERT INTO webhook_erasures (event_id, tenant)
            SELECT e.id, e.tenant FROM webhook_events e WHERE e.tenant = NEW.id AND e.erased_at IS NULL ON CONFLICT DO NOTHING;
            DELETE FROM webhook_tenant_idempotency_keys k WHERE k.tenant = NEW.id;
            UPDATE webhook_events e SET idempotency_key = NULL WHERE e.tenant = NEW.id AND e.idempotency_key IS NOT NULL;
        END IF;
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_copy_tenant() FROM PUBLIC;
