-- Keeping an edit in force on a node whose copies lack it. store/edits.py explains the steps.

-- On the owner: the edits that no mark follows yet. Each transaction has its own rows, so that edits never wait for each other.
CREATE TABLE webhook_new_edits (
    made_in xid8 NOT NULL DEFAULT pg_current_xact_id(),
    kind    text NOT NULL,
    subject text COLLATE "C" NOT NULL,
    tenant  text COLLATE "C" NOT NULL,        -- '' for none, '*' for all
    PRIMARY KEY (made_in, kind, subject, tenant)
);

-- On the owner: the last edit of each subject, and the mark that follows it. On another node: those that it was told about.
CREATE TABLE webhook_edits (
    kind    text NOT NULL,
    subject text COLLATE "C" NOT NULL,
    tenant  text COLLATE "C" NOT NULL,
    mark    bigint NOT NULL,
    told_at timestamptz,
    PRIMARY KEY (kind, subject, tenant)
);
-- What a node lacks.
CREATE INDEX webhook_edits_by_mark ON webhook_edits (mark);

-- The subscriptions whose event types reached this node late, and which must have all their events from "since" on.
CREATE TABLE webhook_late_subscriptions (
    subscription_id uuid PRIMARY KEY,
    since           timestamptz NOT NULL,
    last_id         uuid                      -- how far the search for missed events is; NULL once it is over
);
-- The workers' poll.
CREATE INDEX webhook_late_subscriptions_searching ON webhook_late_subscriptions (subscription_id) WHERE last_id IS NOT NULL;

-- On the owner: the tenants that were created on another node.
CREATE TABLE webhook_placements (tenant text COLLATE "C" PRIMARY KEY);

-- The edits that concern this node and have not arrived. A hold ends in the transaction that brings its mark.
CREATE VIEW webhook_holds AS
SELECT e.kind, e.subject, e.tenant, e.told_at
  FROM webhook_edits e
 WHERE (SELECT max(mark) FROM webhook_edits) > (SELECT n.mark FROM webhook_nodes n WHERE n.is_owner)   -- usually spares the scan
   AND e.mark > (SELECT n.mark FROM webhook_nodes n WHERE n.is_owner)
   AND (e.tenant IN ('', '*') OR (SELECT r.state <> 'gone' FROM webhook_residents r WHERE r.tenant = e.tenant));

-- The tenants whose events stay in the outbox. An ordered subscription for every tenant lets no other overtake them.
CREATE FUNCTION webhook_held_tenants() RETURNS text[]
    LANGUAGE plpgsql STABLE SET search_path FROM CURRENT
    AS $$
DECLARE
    held text[] := '{}';
BEGIN
    IF EXISTS (SELECT FROM webhook_nodes) THEN
        held := ARRAY(SELECT DISTINCT h.tenant FROM webhook_holds h WHERE h.kind = 'events');
    END IF;
    IF held = '{}' THEN
        RETURN held;
    END IF;
    RETURN CASE WHEN EXISTS (SELECT FROM webhook_subscriptions s WHERE s.tenant = '*' AND s.ordered AND s.removed_at IS NULL)
                THEN '{*}' ELSE held END;
END $$;

-- The position in the outboxes before which all events are held, or NULL if all are. One index lookup for each tenant, so that
-- a held backlog does not slow down the others.
CREATE FUNCTION webhook_first_unheld() RETURNS bigint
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
                         (SELECT o.id FROM webhook_tenant_outbox o WHERE o.tenant IS NULL ORDER BY o.tenant, o.id LIMIT 1),
                         (SELECT min(o.id) FROM webhook_outbox o)));
END $$;

CREATE VIEW webhook_held_requests AS
SELECT h.subject::uuid AS subscription_id, h.told_at FROM webhook_holds h WHERE h.kind = 'subscription'
UNION ALL
SELECT s.id, h.told_at FROM webhook_holds h JOIN webhook_subscriptions s ON s.tenant = h.tenant WHERE h.kind = 'tenant'
UNION ALL
-- The events that it missed go first.
SELECT l.subscription_id, l.since FROM webhook_late_subscriptions l
 WHERE l.last_id IS NOT NULL AND (SELECT s.ordered FROM webhook_subscriptions s WHERE s.id = l.subscription_id);

-- The subscriptions that claims pass over. A function, so that its plan is no part of theirs.
CREATE FUNCTION webhook_held_subscriptions() RETURNS uuid[]
    LANGUAGE plpgsql STABLE SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM webhook_nodes) THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(SELECT h.subscription_id FROM webhook_held_requests h);
END $$;

-- For monitoring: the subscriptions whose events or deliveries wait.
CREATE VIEW webhook_waiting_for_copies AS
SELECT s.id AS subscription_id, s.tenant, min(h.told_at) AS since
  FROM (SELECT * FROM webhook_held_requests
        UNION ALL
        SELECT s.id, h.told_at
          FROM (SELECT min(h.told_at) FROM webhook_holds h WHERE h.kind = 'events') AS h(told_at)
          JOIN webhook_subscriptions s
            ON h.told_at IS NOT NULL AND (s.tenant = '*' OR (SELECT webhook_held_tenants()) && ARRAY[coalesce(s.tenant, ''), '*'])) h
  JOIN webhook_subscriptions s ON s.id = h.subscription_id AND s.removed_at IS NULL
 WHERE coalesce(s.tenant, '*') = '*' OR (SELECT r.state <> 'gone' FROM webhook_residents r WHERE r.tenant = s.tenant)
 GROUP BY s.id;

GRANT SELECT ON webhook_new_edits, webhook_edits, webhook_late_subscriptions, webhook_holds, webhook_held_requests,
    webhook_waiting_for_copies TO fencepost_worker, fencepost_dashboard;
GRANT UPDATE (last_id) ON webhook_late_subscriptions TO fencepost_worker;

-- On the owner, after a write to a copied table. edits.Kind says what a node does about each kind.
CREATE FUNCTION webhook_note_edit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
DECLARE
    was CONSTANT jsonb := to_jsonb(OLD);
    becomes CONSTANT jsonb := to_jsonb(NEW);
    edited CONSTANT jsonb := coalesce(becomes, was);
    changed CONSTANT text[] := ARRAY(SELECT c FROM jsonb_object_keys(edited) c
                                      WHERE was -> c IS DISTINCT FROM becomes -> c
                                        AND c <> ALL ('{last_used_at, last_seen_at, erased_at, former_nodes}'));
    kinds text[];
    subject text := edited ->> 'id';
    tenant text := '*';
BEGIN
    IF changed = '{}' THEN
        RETURN NULL;
    END IF;
    CASE TG_TABLE_NAME
    WHEN 'webhook_subscriptions' THEN
        tenant := coalesce(edited ->> 'tenant', '');
        kinds := ARRAY['subscription',
                       CASE WHEN changed && '{event_type_patterns, tenant_patterns, filter, tenant}' THEN 'events' END];
        IF TG_OP = 'UPDATE' AND 'tenant' = ANY (changed) THEN   -- it stops getting the events without a tenant
            INSERT INTO webhook_new_edits (kind, subject, tenant) VALUES ('events', subject, ''), ('subscription', subject, '')
                ON CONFLICT DO NOTHING;
        END IF;
    WHEN 'webhook_signing_secrets' THEN
        subject := edited ->> 'subscription_id';
        tenant := coalesce((SELECT s.tenant FROM webhook_subscriptions s WHERE s.id = subject::uuid), '');
        kinds := '{subscription}';
    WHEN 'webhook_tenants' THEN
        tenant := subject;
        kinds := CASE WHEN TG_OP = 'INSERT' THEN ARRAY[CASE WHEN edited ->> 'node' IS NULL THEN 'tenant' ELSE 'other' END]
                      WHEN changed = '{node}' THEN '{}'         -- a move waits for its nodes itself
                      WHEN 'removed_at' <> ALL (changed) THEN '{tenant}'
                      WHEN edited ->> 'removed_at' IS NULL THEN '{other}'
                      ELSE '{tenant, removal}' END;
    WHEN 'webhook_api_tokens', 'webhook_tenant_tokens' THEN
        kinds := ARRAY[CASE TG_OP WHEN 'INSERT' THEN 'grant' ELSE 'token' END];
    WHEN 'webhook_users', 'webhook_sessions', 'webhook_tenant_sessions' THEN
        subject := coalesce(edited ->> 'user_id', edited ->> 'tenant', subject);
        kinds := ARRAY[CASE TG_OP WHEN 'INSERT' THEN 'grant' ELSE 'login' END];
    ELSE
        subject := coalesce(edited ->> 'name', TG_TABLE_NAME);
        kinds := '{other}';
    END CASE;
    INSERT INTO webhook_new_edits (kind, subject, tenant)
    SELECT k, subject, tenant FROM unnest(kinds) k WHERE k IS NOT NULL ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;

-- A mark is at least the time in microseconds, so that an owner that was restored does not issue one again.
CREATE OR REPLACE FUNCTION webhook_mark_copies() RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
DECLARE
    issued bigint;
BEGIN
    UPDATE webhook_nodes n SET mark = greatest(n.mark + 1, extract(epoch FROM clock_timestamp()) * 1000000), marked_at = fencepost_now()
     WHERE n.is_owner AND n.name = (SELECT t.name FROM webhook_this_node t)
    RETURNING n.mark INTO issued;
    IF FOUND THEN
        WITH marked AS (DELETE FROM webhook_new_edits RETURNING kind, subject, tenant)
        INSERT INTO webhook_edits (kind, subject, tenant, mark) SELECT DISTINCT m.*, issued FROM marked m
            ON CONFLICT (kind, subject, tenant) DO UPDATE SET mark = excluded.mark;
    END IF;
    RETURN issued;
END $$;

-- On another node. It writes even if there are no edits: replication commits asynchronously, and this commit makes what has
-- arrived durable.
CREATE FUNCTION webhook_take_edits(edits json) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    UPDATE webhook_this_node SET name = name;
    INSERT INTO webhook_edits AS e (kind, subject, tenant, mark, told_at)
    SELECT i.kind, i.subject, i.tenant, i.mark, fencepost_now() FROM json_populate_recordset(NULL::webhook_edits, edits) i
        ON CONFLICT (kind, subject, tenant) DO UPDATE
       SET mark = excluded.mark,
           told_at = CASE WHEN e.mark > (SELECT n.mark FROM webhook_nodes n WHERE n.is_owner) THEN e.told_at ELSE excluded.told_at END
     WHERE e.mark < excluded.mark;
END $$;

-- Before a tenant's copy is updated. Each node erases its own part of a removed tenant.
CREATE OR REPLACE FUNCTION webhook_copy_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    NEW.erased_at := CASE WHEN NEW.removed_at = OLD.removed_at THEN OLD.erased_at END;
    IF NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL THEN
        UPDATE webhook_replays SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR scope -> 'tenant' = jsonb_build_array(NEW.id));
        UPDATE webhook_discards SET state = 'CANCELLED', finished_at = fencepost_now()
         WHERE state IN ('DRAFT', 'RUNNING', 'PAUSED') AND (tenant = NEW.id OR scope -> 'tenant' = jsonb_build_array(NEW.id));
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
    IF NEW.resumed_at IS DISTINCT FROM OLD.resumed_at THEN
        DELETE FROM webhook_failing_subscriptions f USING webhook_subscriptions s WHERE s.tenant = NEW.id AND f.subscription_id = s.id;
    END IF;
    RETURN NEW;
END $$;

-- After a tenant is created, on every node. Until then it lived on the owner, where its producers share an advisory lock.
-- Tenants share 64 of these, so that no batch fills the lock table. Queueing for one would stall the producers behind it.
CREATE OR REPLACE FUNCTION webhook_place_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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

-- Before a tenant's event enters the outbox. A move waits for the lock, so no event is committed behind it.
CREATE OR REPLACE FUNCTION webhook_admit_event() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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

REVOKE ALL ON FUNCTION webhook_note_edit, webhook_take_edits FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_take_edits TO fencepost_worker, fencepost_dashboard;

-- An existing fleet gets the triggers that `fencepost node join` creates for a new one.
DO $$
DECLARE
    copied text;
BEGIN
    IF EXISTS (SELECT FROM webhook_nodes n JOIN webhook_this_node me USING (name) WHERE n.is_owner) THEN
        FOREACH copied IN ARRAY '{webhook_tenants, webhook_subscriptions, webhook_signing_secrets, webhook_event_types, webhook_users,
                                  webhook_sessions, webhook_api_tokens, webhook_tenant_tokens, webhook_tenant_sessions}'::text[] LOOP
            EXECUTE format('CREATE TRIGGER webhook_fleet_note AFTER INSERT OR UPDATE OR DELETE ON %I'
                           ' FOR EACH ROW EXECUTE FUNCTION webhook_note_edit()', copied);
        END LOOP;
    END IF;
END $$;
