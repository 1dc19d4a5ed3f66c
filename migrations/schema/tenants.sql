-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- A customer's name, limits, pause and removal. Publishing needs no row; it appears with the first subscription, token or setting. A link cannot change a fixed name. portal_contacts maps the application's users to their addresses.
CREATE TABLE webhook_tenants (
    id text NOT NULL COLLATE pg_catalog."C",
    max_in_flight integer,
    rate_limit_per_second double precision,
    paused_reason text,
    paused_at timestamp with time zone,
    resumed_at timestamp with time zone,
    removed_at timestamp with time zone,
    erased_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    contacts text[] DEFAULT '{}'::text[] NOT NULL,
    features text[] DEFAULT '{}'::text[] NOT NULL,
    former_features jsonb,
    name text,
    is_name_fixed boolean DEFAULT false NOT NULL,
    portal_contacts jsonb DEFAULT '{}'::jsonb NOT NULL,
    recreated_at timestamp with time zone,
    is_reason_hidden boolean DEFAULT false NOT NULL,
    max_endpoints integer,
    CONSTRAINT in_flight_is_positive CHECK ((max_in_flight > 0)),
    CONSTRAINT max_endpoints_is_a_count CHECK ((max_endpoints >= 0)),
    CONSTRAINT rate_is_positive CHECK ((rate_limit_per_second > (0)::double precision)),
    CONSTRAINT tenant_form CHECK (fencepost_is_tenant(id))
);
ALTER TABLE ONLY webhook_tenants
    ADD CONSTRAINT webhook_tenants_pkey PRIMARY KEY (id);
CREATE INDEX webhook_tenants_name ON webhook_tenants USING btree (lower(name) COLLATE "C") WHERE (name IS NOT NULL);
CREATE INDEX webhook_tenants_paused ON webhook_tenants USING btree (id) WHERE ((paused_reason IS NOT NULL) AND (removed_at IS NULL));
CREATE TRIGGER webhook_tenants_features BEFORE UPDATE OF features ON webhook_tenants FOR EACH ROW WHEN ((new.features IS DISTINCT FROM old.features)) EXECUTE FUNCTION webhook_keep_former_features();
CREATE TRIGGER webhook_tenants_flow AFTER INSERT ON webhook_tenants FOR EACH ROW EXECUTE FUNCTION webhook_add_tenant_flow();
CREATE TRIGGER webhook_tenants_forget_answers AFTER UPDATE ON webhook_tenants FOR EACH ROW WHEN ((new.removed_at IS DISTINCT FROM old.removed_at)) EXECUTE FUNCTION webhook_forget_answers();
ALTER TABLE webhook_tenants ENABLE ALWAYS TRIGGER webhook_tenants_forget_answers;
CREATE CONSTRAINT TRIGGER webhook_tenants_metadata AFTER UPDATE OF removed_at ON webhook_tenants DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (((new.removed_at IS NOT NULL) AND (old.removed_at IS NULL))) EXECUTE FUNCTION webhook_erase_metadata();
CREATE TRIGGER webhook_tenants_name BEFORE UPDATE ON webhook_tenants FOR EACH ROW WHEN (((new.removed_at IS NOT NULL) AND (old.removed_at IS NULL))) EXECUTE FUNCTION webhook_erase_name();
ALTER TABLE webhook_tenants ENABLE ALWAYS TRIGGER webhook_tenants_name;
CREATE TRIGGER webhook_tenants_outcomes AFTER UPDATE OF removed_at ON webhook_tenants FOR EACH ROW WHEN (((new.removed_at IS NOT NULL) AND (old.removed_at IS NULL))) EXECUTE FUNCTION webhook_erase_outcomes();
CREATE TRIGGER webhook_tenants_removal AFTER UPDATE OF removed_at ON webhook_tenants FOR EACH ROW WHEN ((new.removed_at IS DISTINCT FROM old.removed_at)) EXECUTE FUNCTION webhook_note_removal();
CREATE TRIGGER webhook_tenants_sources AFTER UPDATE OF removed_at ON webhook_tenants FOR EACH ROW WHEN (((new.removed_at IS NOT NULL) AND (old.removed_at IS NULL))) EXECUTE FUNCTION webhook_queue_source_erasure();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_tenants AS
 SELECT id,
    max_in_flight,
    rate_limit_per_second,
    paused_at,
    resumed_at,
    removed_at,
    erased_at,
    created_at,
        CASE
            WHEN (NOT is_reason_hidden) THEN paused_reason
            WHEN (paused_reason IS NOT NULL) THEN 'paused by an operator'::text
            ELSE NULL::text
        END AS paused_reason,
    contacts,
    features,
    name,
    '{}'::jsonb AS portal_contacts,
    max_endpoints
   FROM webhook_tenants
  WHERE (id = fencepost_tenant());


-- Erases a removed tenant's name and portal contacts, and calls the next function.
CREATE FUNCTION webhook_erase_name() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    PERFORM webhook_erase_from_records(OLD.id, 'infinity');
    NEW.name := NULL;
    NEW.is_name_fixed := false;
    NEW.portal_contacts := '{}';
    RETURN NEW;
END $$;


-- Lists the replays and discards that a tenant made, or whose filter names it or one of its endpoints.
CREATE FUNCTION webhook_list_bulk_actions_about(whose text) RETURNS SETOF uuid
    LANGUAGE sql STABLE
    AS $$
SELECT b.id
  FROM (SELECT id, tenant, filter FROM webhook_replays UNION ALL SELECT id, tenant, filter FROM webhook_discards) b
 WHERE b.tenant = whose OR b.filter -> 'tenant' ? whose
    OR b.filter -> 'sub' ?| ARRAY(SELECT s.id::text FROM webhook_subscriptions s WHERE s.tenant = whose)
$$;


-- Erases the metadata of a removed tenant's endpoints, at the commit.
CREATE FUNCTION webhook_erase_metadata() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    UPDATE webhook_subscriptions s SET metadata = '{}' WHERE s.tenant = NEW.id AND s.metadata <> '{}';
    RETURN NULL;
END $$;


-- Erases its name and its people from endpoints, tokens, bulk actions, incidents, alerts and mail that are older than a time.
CREATE FUNCTION webhook_erase_from_records(whose text, until timestamp with time zone) RETURNS void
    LANGUAGE plpgsql
    AS $$
#variable_conflict use_variable
DECLARE
    -- Texts name a tenant as "Acme Tools (17)". They are found by the id, because the name may have changed since.
    suffix CONSTANT text := format(' (%s)', whose);
    mention CONSTANT text := regexp_replace(suffix, '\W', '\\\&', 'g') || '(/| is paused| and [0-9]+ more are paused)';
    endpoints CONSTANT uuid[] := ARRAY(SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = whose AND s.removed_at < until);
    bulk_actions CONSTANT uuid[] := ARRAY(SELECT webhook_list_bulk_actions_about(whose));
BEGIN
    UPDATE webhook_subscriptions s
       SET name = '(erased)', paused_reason = CASE WHEN s.paused_reason IS NOT NULL THEN '(erased)' END
     WHERE s.id = ANY (endpoints);
    UPDATE webhook_api_tokens k SET name = '(erased)', created_by = fencepost_erased_actor(k.created_by)
     WHERE k.tenant = whose AND k.created_at < until;
    UPDATE webhook_replays r
       SET created_by = fencepost_erased_actor(r.created_by), started_by = fencepost_erased_actor(r.started_by),
           reason = CASE WHEN r.reason IS NOT NULL THEN '(erased)' END, filter = jsonb_set(r.filter, '{q}', '["(erased)"]', false)
     WHERE r.id = ANY (bulk_actions) AND r.created_at < until;
    UPDATE webhook_discards r
       SET created_by = fencepost_erased_actor(r.created_by), started_by = fencepost_erased_actor(r.started_by),
           reason = CASE WHEN r.reason IS NOT NULL THEN '(erased)' END, filter = jsonb_set(r.filter, '{q}', '["(erased)"]', false)
     WHERE r.id = ANY (bulk_actions) AND r.created_at < until;
    UPDATE webhook_incident_steps s SET actor = fencepost_erased_actor(s.actor)
     WHERE s.incident_id = ANY (ARRAY(SELECT i.id FROM webhook_incidents i WHERE i.tenant = whose))
       AND s.actor IS NOT NULL AND s.at < until;

    UPDATE webhook_alerts a
       SET note = CASE a.kind WHEN 'tenant.paused' THEN 'tenant ' || whose || split_part(a.note, suffix, -1)
                              WHEN 'deliveries.blocked' THEN whose || '/(erased)' || substring(a.note FROM '(?: and [0-9,]+ more)? are blocked.*')
                              ELSE '(erased)' END
     WHERE a.seen_at < until
       AND CASE a.kind WHEN 'tenant.paused' THEN a.note ~ mention
                       WHEN 'deliveries.blocked' THEN a.note ~ mention OR a.note ^@ (whose || '/')
                       ELSE a.kind IN ('subscription.paused', 'subscription.off') AND a.subscription_id = ANY (endpoints) END;

    DELETE FROM webhook_mail m WHERE m.tenant = whose AND m.id < fencepost_uuid7_floor(least(until, '9999-01-01'));
    -- An operator's waiting message is still sent, since it may tell of other problems too.
    WITH
    mentioning AS MATERIALIZED (
        SELECT m.id, m.next_attempt_at IS NOT NULL AS is_waiting FROM webhook_mail m
         WHERE m.tenant IS NULL AND m.id < fencepost_uuid7_floor(least(until, '9999-01-01'))
           AND EXISTS (SELECT FROM json_array_elements(m.items) AS i(item)
                        WHERE i.item ->> 'title' ~ mention OR left(i.item ->> 'topic', 36) = ANY (endpoints::text[]))
    ),
    finished AS (DELETE FROM webhook_mail m WHERE m.id = ANY (ARRAY(SELECT id FROM mentioning WHERE NOT is_waiting)))
    UPDATE webhook_mail m
       SET items = (SELECT jsonb_agg(CASE WHEN i.item ->> 'title' ~ mention OR left(i.item ->> 'topic', 36) = ANY (endpoints::text[])
                                          THEN i.item || jsonb_build_object('title', format('An alert named tenant %s, which has since been removed', whose))
                                          ELSE i.item END ORDER BY i.place)
                      FROM jsonb_array_elements(m.items::jsonb) WITH ORDINALITY AS i(item, place))::json
     WHERE m.id = ANY (ARRAY(SELECT id FROM mentioning WHERE is_waiting));
END $$;


-- The same for a batch of the audit log's entries by and about it. Returns the position, or NULL at the end.
CREATE FUNCTION webhook_erase_from_audit_log(whose text, until timestamp with time zone, after_id bigint, most integer) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
DECLARE
    entries bigint[];
BEGIN
    entries := ARRAY(
        (SELECT o.id FROM webhook_operator_actions o WHERE o.tenant = whose AND o.id > after_id ORDER BY o.id LIMIT most)
        UNION
        (SELECT o.id FROM webhook_operator_actions o
          WHERE o.target = whose AND o.action ^@ 'tenant.' AND o.action <> 'tenant.remove' AND o.id > after_id
          ORDER BY o.id LIMIT most)
        UNION
        SELECT o.id
          FROM (SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = whose
                UNION ALL SELECT k.id FROM webhook_api_tokens k WHERE k.tenant = whose
                UNION ALL SELECT webhook_list_bulk_actions_about(whose)) owned
         CROSS JOIN LATERAL (SELECT o.id FROM webhook_operator_actions o
                              WHERE o.target = owned.id::text AND o.id > after_id ORDER BY o.id LIMIT most) o
        ORDER BY 1 LIMIT most);
    -- An operator's entry keeps its actor and address.
    UPDATE webhook_operator_actions o
       SET actor = CASE WHEN o.tenant IS NULL THEN o.actor ELSE fencepost_erased_actor(o.actor) END,
           address = CASE WHEN o.tenant IS NULL THEN o.address END,
           params = o.params || fencepost_erased_params(o.params)
     WHERE o.id = ANY (entries) AND o.created_at < until AND (o.tenant = whose) IS NOT FALSE;
    RETURN entries[most];
END $$;


-- The same for an entry that is written after the removal, such as that of a refused portal link.
CREATE FUNCTION webhook_erase_late_entry() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    PERFORM FROM webhook_tenants t WHERE t.id = coalesce(NEW.tenant, NEW.target) AND t.removed_at IS NOT NULL;
    IF NOT FOUND THEN
        RETURN NEW;
    END IF;
    IF NEW.tenant IS NULL THEN
        NEW.params := NEW.params || fencepost_erased_params(NEW.params - 'refused');
    ELSE
        NEW.params := NEW.params || fencepost_erased_params(NEW.params);
        NEW.actor := fencepost_erased_actor(NEW.actor);
        NEW.address := NULL;
    END IF;
    RETURN NEW;
END $$;


-- Returns an actor without the name of its guest or token.
CREATE FUNCTION fencepost_erased_actor(actor text) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT regexp_replace(actor, '^(guest|token) .*', '\1 (erased)') $$;


-- Returns what replaces those of an entry's parameters that may hold somebody's own words.
CREATE FUNCTION fencepost_erased_params(params jsonb) RETURNS jsonb
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
SELECT coalesce((SELECT jsonb_object_agg(p.key, '(erased)') FROM jsonb_each(params) p
                  WHERE jsonb_typeof(p.value) IN ('string', 'array', 'object')
                    AND p.key <> ALL ('{event_id,event_ids,from_state,guest,role,scopes,tenant}')), '{}')
$$;


-- Returns whether an event's content is withheld from the bound tenant. It says nothing of other tenants' events.
CREATE FUNCTION webhook_is_withheld(event uuid) RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN (SELECT true FROM webhook_withheld_events w WHERE w.event_id = event) IS NOT NULL
           AND ((SELECT e.tenant FROM webhook_events e WHERE e.id = event) <> fencepost_tenant()) IS NOT TRUE;
END $$;


-- Returns when the bound tenant was created, if a removed one had its id. Tenants' views show nothing older.
CREATE FUNCTION webhook_tenant_since() RETURNS timestamp with time zone
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN (SELECT t.recreated_at FROM webhook_tenants t WHERE t.id = fencepost_tenant());
END $$;


-- Starts or stops the mail to the address in a portal login. Returns false if the tenant has too many, or the login may not.
CREATE FUNCTION webhook_set_portal_contact(guest uuid, is_wanted boolean, most integer) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    person record;
    wanted jsonb;
BEGIN
    SELECT t.id, t.portal_contacts, s.host_user, s.host_user_email INTO person
      FROM webhook_tenant_sessions s JOIN webhook_tenants t ON t.id = s.tenant
     WHERE s.tenant = fencepost_tenant() AND s.id = guest AND s.role <> 'viewer' AND s.host_user_email IS NOT NULL
       AND t.removed_at IS NULL
       FOR NO KEY UPDATE OF t;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    IF is_wanted THEN
        wanted := person.portal_contacts || jsonb_build_object(person.host_user, person.host_user_email);
        IF (SELECT count(*) FROM jsonb_object_keys(wanted)) > most THEN
            RETURN false;
        END IF;
    ELSE
        -- The mail to this address stops, also if somebody who shares it has ticked too.
        SELECT coalesce(jsonb_object_agg(c.key, c.value), '{}') INTO wanted FROM jsonb_each_text(person.portal_contacts) c
         WHERE c.key <> person.host_user AND c.value <> person.host_user_email;
    END IF;
    UPDATE webhook_tenants t SET portal_contacts = wanted WHERE t.id = person.id;
    RETURN true;
END $$;


-- Whether a text may be stored as a tenant's id.
CREATE FUNCTION fencepost_is_tenant(id text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT id NOT IN ('', '*') AND octet_length(id) <= 512 $$;


-- Returns the tenant that this transaction is bound to, or NULL. Tenants' views show only its rows.
CREATE FUNCTION fencepost_tenant() RETURNS text
    LANGUAGE sql STABLE PARALLEL SAFE
    AS $$ SELECT nullif(nullif(current_setting('fencepost.tenant', true), ''), '*') $$;


-- Whether a subscription belongs to that tenant.
CREATE FUNCTION fencepost_owns_subscription(uuid) RETURNS boolean
    LANGUAGE sql
    AS $_$ SELECT EXISTS (SELECT FROM webhook_subscriptions WHERE id = $1 AND tenant = fencepost_tenant()) $_$;


-- Whether a replay belongs to that tenant.
CREATE FUNCTION fencepost_owns_replay(uuid) RETURNS boolean
    LANGUAGE sql
    AS $_$ SELECT EXISTS (SELECT FROM webhook_replays WHERE id = $1 AND tenant = fencepost_tenant()) $_$;


-- Creates the tenant of a new token or portal link, and skips the row if that tenant is removed.
CREATE FUNCTION webhook_admit_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
    PERFORM FROM webhook_tenants t WHERE t.id = NEW.tenant AND t.removed_at IS NULL FOR SHARE;
    RETURN CASE WHEN FOUND THEN NEW END;
END $$;


-- How far the searches for a removed tenant's audit entries and events have come.
CREATE TABLE webhook_removals (
    tenant text NOT NULL COLLATE pg_catalog."C",
    last_id uuid,
    ends_at bigint,
    last_action_id bigint
);
ALTER TABLE ONLY webhook_removals
    ADD CONSTRAINT webhook_removals_pkey PRIMARY KEY (tenant);
CREATE INDEX webhook_removals_scanning ON webhook_removals USING btree (tenant) WHERE (last_id IS NOT NULL);


-- Starts those searches.
CREATE FUNCTION webhook_note_removal() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF NEW.removed_at IS NULL THEN
        UPDATE webhook_removals SET ends_at = nextval('webhook_outbox_id_seq') WHERE tenant = NEW.id;
        RETURN NULL;
    END IF;
    INSERT INTO webhook_removals (tenant, last_id, last_action_id)
    VALUES (NEW.id, '00000000-0000-0000-0000-000000000000', webhook_erase_from_audit_log(NEW.id, 'infinity', 0, 1000))
    ON CONFLICT (tenant) DO UPDATE SET last_id = excluded.last_id, last_action_id = excluded.last_action_id, ends_at = NULL;
    RETURN NULL;
END $$;


-- The events of removed tenants that are still to be erased.
CREATE TABLE webhook_erasures (
    event_id uuid NOT NULL,
    tenant text NOT NULL COLLATE pg_catalog."C",
    queued_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    due_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_erasures
    ADD CONSTRAINT webhook_erasures_pkey PRIMARY KEY (event_id);
CREATE INDEX webhook_erasures_due ON webhook_erasures USING btree (due_at);
CREATE INDEX webhook_erasures_of_tenant ON webhook_erasures USING btree (tenant, due_at);


-- Adds the events that are fanned out after their tenant's removal.
CREATE FUNCTION webhook_queue_erasures() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    INSERT INTO webhook_erasures (event_id, tenant)
    SELECT g.event_id, g.tenant FROM gone g
     WHERE (SELECT coalesce(g.id < r.ends_at, true) FROM webhook_removals r WHERE r.tenant = g.tenant)
    ON CONFLICT (event_id) DO UPDATE SET queued_at = excluded.queued_at, due_at = excluded.due_at;
    RETURN NULL;
END $$;


-- Advances the search and erases one batch. Returns whether more is due.
CREATE FUNCTION webhook_erase_removed(whose text, most integer) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET lock_timeout TO '200ms'
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET plan_cache_mode TO 'force_custom_plan'
    SET jit TO 'off'
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    audited_to bigint;
    scanned_to uuid;
    scanned uuid[];
    due uuid[];
    locked uuid[];
    finished uuid[];
BEGIN
    SELECT r.last_action_id, r.last_id INTO audited_to, scanned_to FROM webhook_removals r WHERE r.tenant = whose FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    -- The audit log comes first, because the id may be used again as soon as the search for events has ended.
    IF audited_to IS NOT NULL THEN
        audited_to := webhook_erase_from_audit_log(whose, 'infinity', audited_to, most * 4);
        UPDATE webhook_removals r SET last_action_id = audited_to WHERE r.tenant = whose;
        RETURN true;
    END IF;
    IF scanned_to IS NOT NULL THEN
        scanned := ARRAY(SELECT e.id FROM webhook_events e
                          WHERE (e.tenant, e.id) > (whose, scanned_to) AND e.tenant <= whose   -- rules out the primary key
                          ORDER BY e.tenant, e.id LIMIT most);
        INSERT INTO webhook_erasures (event_id, tenant, due_at) SELECT unnest(scanned), whose, moment ON CONFLICT DO NOTHING;
        scanned_to := scanned[most];
        UPDATE webhook_removals r SET last_id = scanned_to WHERE r.tenant = whose;
    END IF;
    due := ARRAY(SELECT DISTINCT b.event_id FROM (
               SELECT q.event_id FROM webhook_erasures q
                 LEFT JOIN LATERAL (SELECT FROM webhook_deliveries d WHERE d.event_id = q.event_id OFFSET 0) d ON true
                WHERE q.tenant = whose AND q.due_at <= moment
                ORDER BY q.due_at LIMIT most) b);

    -- Keys do not wait for deliveries: once the tenant is created again, they would swallow its new events.
    DELETE FROM webhook_idempotency_keys k USING webhook_events e
     WHERE e.id = ANY (scanned || due) AND k.key = e.idempotency_key AND k.tenant = e.tenant AND k.event_id = e.id;
    UPDATE webhook_events e SET idempotency_key = NULL WHERE e.id = ANY (scanned || due) AND e.idempotency_key IS NOT NULL;

    -- The tenant's own deliveries are discarded. The lock keeps those to '*' from being replayed meanwhile.
    locked := ARRAY(SELECT d.id FROM webhook_deliveries d
                     WHERE d.event_id = ANY (due)
                       AND CASE WHEN d.tenant IS NULL THEN d.next_attempt_at IS NULL ELSE d.worker_id IS NULL END
                       FOR NO KEY UPDATE SKIP LOCKED);
    WITH moved AS (
        UPDATE webhook_deliveries d
           SET current_state = 'DLQ', seq = d.seq + 2, next_attempt_at = NULL, discarded_at = fencepost_now(),
               dead_at = coalesce(d.dead_at, fencepost_now()), dead_reason = 'discarded: its tenant was removed',
               moved_in = pg_current_xact_id(), updated_at = fencepost_now()
         WHERE d.id = ANY (locked) AND coalesce(d.tenant, '') = whose
           AND d.current_state <> 'DELIVERED' AND d.discarded_at IS NULL
        RETURNING d.id, d.seq, d.fencing_token, d.dead_reason, d.updated_at
    )
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT m.id, m.seq - 1, 'DISCARDED', m.fencing_token,
           jsonb_build_object('operator', 'Fencepost', 'reason', 'its tenant was removed'), m.updated_at FROM moved m
    UNION ALL
    SELECT m.id, m.seq, 'DLQ', m.fencing_token, jsonb_build_object('reason', m.dead_reason), m.updated_at FROM moved m;
    DELETE FROM webhook_responses r WHERE r.delivery_id = ANY (locked);

    finished := ARRAY(SELECT unnest(due)
                      EXCEPT SELECT o.event_id FROM webhook_tenant_outbox o WHERE o.event_id = ANY (due)
                      EXCEPT SELECT d.event_id FROM webhook_deliveries d WHERE d.event_id = ANY (due) AND d.id <> ALL (locked));
    UPDATE webhook_events e SET erased_at = moment WHERE e.id = ANY (finished) AND e.erased_at IS NULL;
    DELETE FROM webhook_payloads p WHERE p.event_id = ANY (finished);
    DELETE FROM webhook_erasures q WHERE q.event_id = ANY (finished);
    -- A paused subscription to '*' can hold events for weeks.
    UPDATE webhook_erasures q SET due_at = moment + least(interval '1 second' + (moment - q.queued_at) / 4, interval '1 hour')
     WHERE q.event_id = ANY (due);

    IF scanned_to IS NULL AND NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.tenant = whose) THEN
        UPDATE webhook_tenants t SET erased_at = moment WHERE t.id = whose AND t.removed_at IS NOT NULL;
    ELSE
        UPDATE webhook_tenants t SET erased_at = NULL WHERE t.id = whose AND t.erased_at IS NOT NULL;
    END IF;
    RETURN scanned_to IS NOT NULL OR EXISTS (SELECT FROM webhook_erasures q WHERE q.tenant = whose AND q.due_at <= moment);
END $$;
