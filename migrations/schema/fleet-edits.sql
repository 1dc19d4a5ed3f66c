-- Written by `make docs`, for reading. To change the schema, add a migration.

-- On the owner: records an edit of a copied table.
CREATE FUNCTION webhook_note_edit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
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
        IF TG_OP = 'UPDATE' AND 'features' = ANY (changed) THEN
            kinds := kinds || '{events}';
        END IF;
    WHEN 'webhook_api_tokens', 'webhook_tenant_tokens' THEN
        kinds := ARRAY[CASE TG_OP WHEN 'INSERT' THEN 'grant' ELSE 'token' END];
    WHEN 'webhook_users', 'webhook_sessions', 'webhook_tenant_sessions' THEN
        subject := coalesce(edited ->> 'user_id', edited ->> 'tenant', subject);
        kinds := ARRAY[CASE TG_OP WHEN 'INSERT' THEN 'grant' ELSE 'login' END];
    ELSE
        subject := coalesce(edited ->> 'name', TG_TABLE_NAME);
        kinds := ARRAY['other', CASE WHEN changed && '{internal, feature}'
                                      AND (was ->> 'internal' = 'true' OR was ->> 'feature' IS NOT NULL
                                           OR becomes ->> 'internal' = 'true' OR becomes ->> 'feature' IS NOT NULL) THEN 'events' END];
    END CASE;
    INSERT INTO webhook_new_edits (kind, subject, tenant)
    SELECT k, subject, tenant FROM unnest(kinds) k WHERE k IS NOT NULL ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_note_edit() FROM PUBLIC;


-- On the owner: the edits that have no mark yet. Each transaction has its own rows, so edits never wait for each other.
CREATE TABLE webhook_new_edits (
    made_in xid8 DEFAULT pg_current_xact_id() NOT NULL,
    kind text NOT NULL,
    subject text NOT NULL COLLATE pg_catalog."C",
    tenant text NOT NULL COLLATE pg_catalog."C"
);
ALTER TABLE ONLY webhook_new_edits
    ADD CONSTRAINT webhook_new_edits_pkey PRIMARY KEY (made_in, kind, subject, tenant);
GRANT SELECT ON TABLE webhook_new_edits TO fencepost_worker;
GRANT SELECT ON TABLE webhook_new_edits TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_new_edits AS
 SELECT made_in,
    subject
   FROM webhook_new_edits
  WHERE (made_in = pg_current_xact_id_if_assigned());
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_new_edits TO fencepost_tenant;


-- On the owner: returns a new mark. A copy that has it has every edit that was committed before.
CREATE FUNCTION webhook_mark_copies() RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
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
REVOKE ALL ON FUNCTION webhook_mark_copies() FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_mark_copies() TO fencepost_worker;
GRANT ALL ON FUNCTION webhook_mark_copies() TO fencepost_dashboard;


-- On the owner: each subject's last edit, with its mark. On another node: the edits that it was told of.
CREATE TABLE webhook_edits (
    kind text NOT NULL,
    subject text NOT NULL COLLATE pg_catalog."C",
    tenant text NOT NULL COLLATE pg_catalog."C",
    mark bigint NOT NULL,
    told_at timestamp with time zone
);
ALTER TABLE ONLY webhook_edits
    ADD CONSTRAINT webhook_edits_pkey PRIMARY KEY (kind, subject, tenant);
CREATE INDEX webhook_edits_by_mark ON webhook_edits USING btree (mark);
GRANT SELECT ON TABLE webhook_edits TO fencepost_worker;
GRANT SELECT ON TABLE webhook_edits TO fencepost_dashboard;


-- On another node: stores such edits, and makes what has been replicated durable.
CREATE FUNCTION webhook_take_edits(edits json) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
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
REVOKE ALL ON FUNCTION webhook_take_edits(edits json) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_take_edits(edits json) TO fencepost_worker;
GRANT ALL ON FUNCTION webhook_take_edits(edits json) TO fencepost_dashboard;


-- Embargoes: the edits that concern this node and have not arrived. What they affect waits.
CREATE VIEW webhook_holds AS
 SELECT kind,
    subject,
    tenant,
    told_at
   FROM webhook_edits e
  WHERE ((( SELECT max(webhook_edits.mark) AS max
           FROM webhook_edits) > ( SELECT n.mark
           FROM webhook_nodes n
          WHERE n.is_owner)) AND (mark > ( SELECT n.mark
           FROM webhook_nodes n
          WHERE n.is_owner)) AND ((tenant = ANY (ARRAY[''::text, '*'::text])) OR ( SELECT (r.state <> 'gone'::text)
           FROM webhook_residents r
          WHERE (r.tenant = e.tenant))));
GRANT SELECT ON TABLE webhook_holds TO fencepost_worker;
GRANT SELECT ON TABLE webhook_holds TO fencepost_dashboard;


-- Returns the tenants whose events therefore stay in the outbox.
CREATE FUNCTION webhook_held_tenants() RETURNS text[]
    LANGUAGE plpgsql STABLE
    SET search_path TO 'public', 'pg_temp'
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


-- Returns the outbox position before which all events are under embargo, so that fan-out skips them.
CREATE FUNCTION webhook_first_unheld() RETURNS bigint
    LANGUAGE plpgsql STABLE
    SET search_path TO 'public', 'pg_temp'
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


-- The same for events without a tenant.
CREATE FUNCTION webhook_first_unheld_without_tenant() RETURNS bigint
    LANGUAGE plpgsql STABLE
    SET search_path TO 'public', 'pg_temp'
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


-- The subscriptions whose requests wait, and since when.
CREATE VIEW webhook_held_requests AS
 SELECT (h.subject)::uuid AS subscription_id,
    h.told_at
   FROM webhook_holds h
  WHERE (h.kind = 'subscription'::text)
UNION ALL
 SELECT s.id AS subscription_id,
    h.told_at
   FROM (webhook_holds h
     JOIN webhook_subscriptions s ON ((s.tenant = h.tenant)))
  WHERE (h.kind = 'tenant'::text)
UNION ALL
 SELECT l.subscription_id,
    l.since AS told_at
   FROM webhook_late_subscriptions l
  WHERE ((l.last_id IS NOT NULL) AND ( SELECT s.ordered
           FROM webhook_subscriptions s
          WHERE (s.id = l.subscription_id)));
GRANT SELECT ON TABLE webhook_held_requests TO fencepost_worker;
GRANT SELECT ON TABLE webhook_held_requests TO fencepost_dashboard;


-- Returns their ids to the claim. As a function, it stays out of the claim's plan.
CREATE FUNCTION webhook_held_subscriptions() RETURNS uuid[]
    LANGUAGE plpgsql STABLE
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    IF NOT EXISTS (SELECT FROM webhook_nodes) THEN
        RETURN '{}';
    END IF;
    RETURN ARRAY(SELECT h.subscription_id FROM webhook_held_requests h);
END $$;


-- The subscriptions whose event types arrived late, and how far the search for their missed events has come.
CREATE TABLE webhook_late_subscriptions (
    subscription_id uuid NOT NULL,
    since timestamp with time zone NOT NULL,
    last_id uuid
);
ALTER TABLE ONLY webhook_late_subscriptions
    ADD CONSTRAINT webhook_late_subscriptions_pkey PRIMARY KEY (subscription_id);
CREATE INDEX webhook_late_subscriptions_searching ON webhook_late_subscriptions USING btree (subscription_id) WHERE (last_id IS NOT NULL);
GRANT SELECT ON TABLE webhook_late_subscriptions TO fencepost_worker;
GRANT SELECT ON TABLE webhook_late_subscriptions TO fencepost_dashboard;
GRANT UPDATE (last_id)
    ON TABLE webhook_late_subscriptions TO fencepost_worker;


-- For monitoring: the subscriptions whose events or requests wait.
CREATE OR REPLACE VIEW webhook_waiting_for_copies AS
 SELECT s.id AS subscription_id,
    s.tenant,
    min(h.told_at) AS since
   FROM (( SELECT webhook_held_requests.subscription_id,
            webhook_held_requests.told_at
           FROM webhook_held_requests
        UNION ALL
         SELECT s_1.id,
            h_1.told_at
           FROM (( SELECT min(h_2.told_at) AS min
                   FROM webhook_holds h_2
                  WHERE (h_2.kind = 'events'::text)) h_1(told_at)
             JOIN webhook_subscriptions s_1 ON (((h_1.told_at IS NOT NULL) AND ((s_1.tenant = '*'::text) OR (( SELECT webhook_held_tenants() AS webhook_held_tenants) && ARRAY[COALESCE(s_1.tenant, ''::text), '*'::text])))))) h
     JOIN webhook_subscriptions s ON (((s.id = h.subscription_id) AND (s.removed_at IS NULL))))
  WHERE ((COALESCE(s.tenant, '*'::text) = '*'::text) OR ( SELECT (r.state <> 'gone'::text)
           FROM webhook_residents r
          WHERE (r.tenant = s.tenant)))
  GROUP BY s.id;
GRANT SELECT ON TABLE webhook_waiting_for_copies TO fencepost_worker;
GRANT SELECT ON TABLE webhook_waiting_for_copies TO fencepost_dashboard;


-- For monitoring: new subscriptions that this node was told of and has no copy of.
CREATE VIEW webhook_absent_subscriptions AS
 SELECT id,
    tenant
   FROM ( SELECT
                CASE webhook_holds.kind
                    WHEN 'subscription'::text THEN (webhook_holds.subject)::uuid
                    ELSE NULL::uuid
                END AS id,
            webhook_holds.tenant
           FROM webhook_holds
          WHERE (webhook_holds.kind = 'subscription'::text)) h
  WHERE (( SELECT true
           FROM webhook_subscriptions s
          WHERE (s.id = h.id)) IS NULL);
GRANT SELECT ON TABLE webhook_absent_subscriptions TO fencepost_worker;
GRANT SELECT ON TABLE webhook_absent_subscriptions TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_absent_subscriptions AS
 SELECT id,
    tenant
   FROM webhook_absent_subscriptions
  WHERE (tenant = fencepost_tenant());
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_absent_subscriptions TO fencepost_tenant;


-- For monitoring: whose edits this node lacks; '' stands for no tenant, '*' for all.
CREATE VIEW webhook_tenants_behind AS
 SELECT DISTINCT tenant
   FROM webhook_holds;
GRANT SELECT ON TABLE webhook_tenants_behind TO fencepost_worker;
GRANT SELECT ON TABLE webhook_tenants_behind TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_tenants_behind AS
 SELECT tenant
   FROM webhook_tenants_behind
  WHERE (fencepost_tenant() =
        CASE tenant
            WHEN '*'::text THEN fencepost_tenant()
            ELSE tenant
        END);
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_tenants_behind TO fencepost_tenant;
