-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The dashboard's users.
CREATE TABLE webhook_users (
    id uuid NOT NULL,
    name text NOT NULL,
    name_key text NOT NULL,
    password_hash text NOT NULL,
    role text NOT NULL,
    disabled_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    issuer text,
    subject text,
    CONSTRAINT identity_is_whole CHECK (((issuer IS NULL) = (subject IS NULL))),
    CONSTRAINT single_sign_on_has_no_password CHECK (((issuer IS NULL) OR (password_hash = '!'::text))),
    CONSTRAINT webhook_users_role_check CHECK ((role = ANY (ARRAY['viewer'::text, 'operator'::text, 'admin'::text])))
);
ALTER TABLE ONLY webhook_users
    ADD CONSTRAINT one_user_per_identity UNIQUE (issuer, subject);
ALTER TABLE ONLY webhook_users
    ADD CONSTRAINT webhook_users_name_key_key UNIQUE (name_key);
ALTER TABLE ONLY webhook_users
    ADD CONSTRAINT webhook_users_pkey PRIMARY KEY (id);


-- Their sessions, by the hash of the cookie.
CREATE TABLE webhook_sessions (
    credential_hash bytea CONSTRAINT webhook_sessions_token_hash_not_null NOT NULL,
    user_id uuid NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    last_seen_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    address text,
    agent text,
    by_link boolean DEFAULT false NOT NULL
);
ALTER TABLE ONLY webhook_sessions
    ADD CONSTRAINT webhook_sessions_pkey PRIMARY KEY (credential_hash);
CREATE TRIGGER webhook_durable BEFORE INSERT OR DELETE ON webhook_sessions FOR EACH STATEMENT WHEN ((current_setting('synchronous_commit'::text) = 'off'::text)) EXECUTE FUNCTION webhook_commit_durably();
ALTER TABLE webhook_sessions ENABLE ALWAYS TRIGGER webhook_durable;
ALTER TABLE ONLY webhook_sessions
    ADD CONSTRAINT webhook_sessions_user_id_fkey FOREIGN KEY (user_id) REFERENCES webhook_users(id) ON DELETE CASCADE;


-- Links that log a user in once.
CREATE TABLE webhook_login_links (
    credential_hash bytea CONSTRAINT webhook_login_links_token_hash_not_null NOT NULL,
    user_id uuid NOT NULL,
    expires_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_login_links
    ADD CONSTRAINT webhook_login_links_pkey PRIMARY KEY (credential_hash);
ALTER TABLE ONLY webhook_login_links
    ADD CONSTRAINT webhook_login_links_user_id_fkey FOREIGN KEY (user_id) REFERENCES webhook_users(id) ON DELETE CASCADE;


-- Failed logins of a name or an address, for throttling.
CREATE TABLE webhook_login_failures (
    subject text NOT NULL,
    failures integer NOT NULL,
    last_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_login_failures
    ADD CONSTRAINT webhook_login_failures_pkey PRIMARY KEY (subject);


-- API tokens. One with a tenant is bound to it.
CREATE TABLE webhook_api_tokens (
    id uuid NOT NULL,
    name text NOT NULL,
    credential_hash bytea CONSTRAINT webhook_api_tokens_secret_hash_not_null NOT NULL,
    role text NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    expires_at timestamp with time zone,
    revoked_at timestamp with time zone,
    last_used_at timestamp with time zone,
    scopes text[],
    tenant text COLLATE pg_catalog."C",
    created_by text,
    parent_id uuid,
    CONSTRAINT customer_has_tenant CHECK (((role <> 'customer'::text) OR (tenant IS NOT NULL))),
    CONSTRAINT scopes_name_something CHECK ((cardinality(scopes) > 0)),
    CONSTRAINT webhook_api_tokens_role_check CHECK ((role = ANY (ARRAY['viewer'::text, 'operator'::text, 'admin'::text, 'customer'::text])))
);
ALTER TABLE ONLY webhook_api_tokens
    ADD CONSTRAINT webhook_api_tokens_pkey PRIMARY KEY (id);
ALTER TABLE ONLY webhook_api_tokens
    ADD CONSTRAINT webhook_api_tokens_secret_hash_key UNIQUE (credential_hash);
CREATE INDEX webhook_api_tokens_of_tenant ON webhook_api_tokens USING btree (tenant, id);
CREATE TRIGGER webhook_api_tokens_admit BEFORE INSERT ON webhook_api_tokens FOR EACH ROW WHEN ((new.tenant IS NOT NULL)) EXECUTE FUNCTION webhook_admit_tenant();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_api_tokens AS
 SELECT id,
    name,
    credential_hash,
    role,
    created_at,
    expires_at,
    revoked_at,
    last_used_at,
    scopes,
    tenant,
    created_by,
    parent_id
   FROM webhook_api_tokens
  WHERE ((tenant = fencepost_tenant()) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE))
  WITH CASCADED CHECK OPTION;
ALTER TABLE ONLY @views@.webhook_api_tokens ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- Portal links. Using one replaces its hash and makes it a session.
CREATE TABLE webhook_tenant_sessions (
    credential_hash bytea CONSTRAINT webhook_tenant_sessions_token_hash_not_null NOT NULL,
    id uuid DEFAULT gen_random_uuid() NOT NULL,
    tenant text NOT NULL COLLATE pg_catalog."C",
    role text NOT NULL,
    opened_at timestamp with time zone,
    expires_at timestamp with time zone NOT NULL,
    session_life interval DEFAULT '12:00:00'::interval NOT NULL,
    ends_by timestamp with time zone,
    host_user text,
    host_user_name text,
    tenant_name text,
    return_url text,
    link_hash bytea,
    host_user_email text,
    CONSTRAINT role_known CHECK ((role = ANY (ARRAY['viewer'::text, 'operator'::text, 'admin'::text])))
);
ALTER TABLE ONLY webhook_tenant_sessions
    ADD CONSTRAINT webhook_tenant_sessions_pkey PRIMARY KEY (credential_hash);
CREATE INDEX webhook_tenant_sessions_expiry ON webhook_tenant_sessions USING btree (expires_at);
CREATE INDEX webhook_tenant_sessions_of ON webhook_tenant_sessions USING btree (tenant);
CREATE TRIGGER webhook_durable BEFORE DELETE OR UPDATE ON webhook_tenant_sessions FOR EACH STATEMENT WHEN ((current_setting('synchronous_commit'::text) = 'off'::text)) EXECUTE FUNCTION webhook_commit_durably();
ALTER TABLE webhook_tenant_sessions ENABLE ALWAYS TRIGGER webhook_durable;
CREATE TRIGGER webhook_tenant_sessions_admit BEFORE INSERT ON webhook_tenant_sessions FOR EACH ROW EXECUTE FUNCTION webhook_admit_tenant();


-- Encrypted answers to requests with an Idempotency-Key. The row commits with the request's work, and gets its answer afterwards.
CREATE TABLE webhook_answers (
    tenant text NOT NULL COLLATE pg_catalog."C",
    key_hash bytea NOT NULL,
    answer bytea,
    created_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_answers
    ADD CONSTRAINT answer_once PRIMARY KEY (tenant, key_hash);
CREATE INDEX webhook_answers_age ON webhook_answers USING btree (created_at);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_answers AS
 SELECT tenant,
    key_hash,
    answer,
    created_at
   FROM webhook_answers
  WHERE (tenant = fencepost_tenant())
  WITH CASCADED CHECK OPTION;


-- Deletes a tenant's answers, so that a new tenant with its id cannot get them.
CREATE FUNCTION webhook_forget_answers() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    DELETE FROM webhook_answers WHERE tenant = NEW.id;
    RETURN NULL;
END $$;


-- The audit log. An entry commits with its change; refusals are logged too.
CREATE TABLE webhook_operator_actions (
    id bigint NOT NULL,
    actor text NOT NULL,
    action text NOT NULL,
    target text NOT NULL,
    params jsonb,
    affected bigint,
    outcome text NOT NULL,
    request_id text,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    address text,
    tenant text COLLATE pg_catalog."C",
    CONSTRAINT webhook_operator_actions_outcome_check CHECK ((outcome = ANY (ARRAY['done'::text, 'denied'::text, 'refused'::text])))
);
ALTER TABLE ONLY webhook_operator_actions
    ADD CONSTRAINT webhook_operator_actions_pkey PRIMARY KEY (id);
CREATE INDEX webhook_operator_actions_of_tenant ON webhook_operator_actions USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_operator_actions_on ON webhook_operator_actions USING btree (target, id);
CREATE INDEX webhook_operator_actions_replays ON webhook_operator_actions USING btree (tenant, created_at) WHERE ((tenant IS NOT NULL) AND (action = ANY (ARRAY['delivery.replay'::text, 'replay.start'::text])) AND (outcome = 'done'::text));
CREATE TRIGGER webhook_durable BEFORE INSERT ON webhook_operator_actions FOR EACH STATEMENT WHEN ((current_setting('synchronous_commit'::text) = 'off'::text)) EXECUTE FUNCTION webhook_commit_durably();
ALTER TABLE webhook_operator_actions ENABLE ALWAYS TRIGGER webhook_durable;
CREATE TRIGGER webhook_operator_actions_actor AFTER INSERT ON webhook_operator_actions FOR EACH ROW EXECUTE FUNCTION webhook_note_actor();
CREATE CONSTRAINT TRIGGER webhook_operator_actions_doorbell AFTER INSERT ON webhook_operator_actions DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION webhook_ring();
CREATE TRIGGER webhook_operator_actions_late BEFORE INSERT ON webhook_operator_actions FOR EACH ROW WHEN (((new.tenant IS NOT NULL) OR (new.action ^@ 'tenant.'::text))) EXECUTE FUNCTION webhook_erase_late_entry();
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_operator_actions FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_operator_actions_id_seq');
ALTER TABLE webhook_operator_actions ENABLE REPLICA TRIGGER webhook_sequence;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_operator_actions AS
 SELECT id,
    actor,
    action,
    target,
    params,
    affected,
    outcome,
    request_id,
    created_at,
    address,
    tenant
   FROM webhook_operator_actions
  WHERE ((tenant = fencepost_tenant()) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE))
  WITH CASCADED CHECK OPTION;
ALTER TABLE ONLY @views@.webhook_operator_actions ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- Numbers the entries.
ALTER TABLE webhook_operator_actions ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME webhook_operator_actions_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


-- The time before which records may be deleted. It keeps a worker's login from erasing the last 30 days.
CREATE FUNCTION webhook_audit_border(keep interval) RETURNS timestamp with time zone
    LANGUAGE plpgsql
    AS $$
DECLARE
    border CONSTANT timestamptz := fencepost_now() - keep;
BEGIN
    IF border > fencepost_now() - interval '30 days' THEN
        RAISE EXCEPTION 'keep at least 30 days' USING ERRCODE = '22023';
    END IF;
    RETURN border;
END $$;


-- Deletes a batch of old entries, except those that explain something that is kept. Returns its position, or NULL at the end.
CREATE FUNCTION webhook_prune_actions(keep interval, after_id bigint, most integer) RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    AS $_$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    old bigint[];
BEGIN
    old := ARRAY(SELECT o.id FROM (SELECT o.id, o.created_at FROM webhook_operator_actions o
                                    WHERE o.id > coalesce(after_id, 0) ORDER BY o.id LIMIT most) o
                  WHERE o.created_at < border ORDER BY o.id);
    -- Timelines, incidents and pauses read these entries to say who acted, and whether a tenant may know.
    DELETE FROM webhook_operator_actions WHERE id = ANY (ARRAY(
        SELECT o.id FROM webhook_operator_actions o
         CROSS JOIN LATERAL (
               SELECT CASE WHEN o.outcome = 'done' AND o.target ~ '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$'
                           THEN o.target::uuid END AS id) t
         WHERE o.id = ANY (old)
           AND CASE WHEN o.action LIKE 'delivery.%' THEN (SELECT true FROM webhook_deliveries d WHERE d.id = t.id)
                    WHEN o.action LIKE 'replay.%' THEN (SELECT true FROM webhook_replays r WHERE r.id = t.id)
                    WHEN o.action LIKE 'discard.%' THEN (SELECT true FROM webhook_discards r WHERE r.id = t.id)
                    WHEN o.action = 'event.erase' THEN (SELECT true FROM webhook_events e WHERE e.id = t.id)
                    WHEN o.action IN ('subscription.pause', 'subscription.give_up')
                    THEN (SELECT (s.removed_at < border) IS NOT TRUE FROM webhook_subscriptions s WHERE s.id = t.id)
               END IS NOT TRUE
           FOR UPDATE OF o SKIP LOCKED));
    RETURN old[cardinality(old)];
END $_$;


-- The same for finished replays and expired drafts.
CREATE FUNCTION webhook_prune_replays(keep interval, after_id uuid, most integer) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    most_read CONSTANT integer := 5000;
    old uuid[];
    expired uuid[];
BEGIN
    old := ARRAY(SELECT r.id FROM webhook_replays r
                  WHERE r.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND r.id < fencepost_uuid7_floor(border)
                  ORDER BY r.id LIMIT most);
    expired := ARRAY(
        SELECT r.id FROM webhook_replays r
         WHERE r.id = ANY (old) AND CASE r.state WHEN 'DRAFT' THEN r.expires_at ELSE r.finished_at END < border
           -- A delivery names only its last replay. So this one stays while any that it may have moved is kept.
           AND (SELECT count(*) < most_read AND bool_or(d.updated_at >= r.started_at) IS NOT TRUE
                  FROM (SELECT d.updated_at FROM webhook_replay_parts p
                         CROSS JOIN LATERAL (
                               SELECT d.updated_at FROM webhook_deliveries d
                                WHERE d.subscription_id >= p.subscription_id   -- rules out the primary key
                                  AND (d.subscription_id, d.id)
                                      < (p.subscription_id, fencepost_uuid7_floor(r.finished_at + interval '1 second'))
                                ORDER BY d.subscription_id DESC, d.id DESC LIMIT most_read) d
                         WHERE p.replay_id = r.id AND p.requeued > 0
                         LIMIT most_read) d)
           FOR UPDATE SKIP LOCKED);
    DELETE FROM webhook_replay_parts p WHERE p.replay_id = ANY (expired);
    DELETE FROM webhook_replays r WHERE r.id = ANY (expired);
    RETURN old[most];
END $$;


-- The same for discards.
CREATE FUNCTION webhook_prune_discards(keep interval, after_id uuid, most integer) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    most_read CONSTANT integer := 5000;
    old uuid[];
BEGIN
    old := ARRAY(SELECT r.id FROM webhook_discards r
                  WHERE r.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND r.id < fencepost_uuid7_floor(border)
                  ORDER BY r.id LIMIT most);
    DELETE FROM webhook_discards WHERE id = ANY (ARRAY(
        SELECT r.id FROM webhook_discards r
         WHERE r.id = ANY (old) AND CASE r.state WHEN 'DRAFT' THEN r.expires_at ELSE r.finished_at END < border
           AND NOT r.filter ? 'unsent'                 -- its rule still applies
           AND (SELECT count(*) < most_read AND bool_or(d.updated_at >= r.started_at) IS NOT TRUE
                  FROM (SELECT d.updated_at FROM webhook_deliveries d
                         WHERE r.discarded > 0 AND d.tenant >= r.tenant
                           AND (d.tenant, d.id) < (r.tenant, fencepost_uuid7_floor(r.finished_at + interval '1 second'))
                         ORDER BY d.tenant DESC, d.id DESC LIMIT most_read) d)
           FOR UPDATE SKIP LOCKED));
    RETURN old[most];
END $$;


-- The same for tenants' tokens that have expired or were revoked.
CREATE FUNCTION webhook_prune_tokens(keep interval, after_id uuid, most integer) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    old uuid[];
BEGIN
    old := ARRAY(SELECT k.id FROM webhook_api_tokens k
                  WHERE k.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND k.id < fencepost_uuid7_floor(border)
                  ORDER BY k.id LIMIT most);
    -- A token stays while one that it made does: after a leak, its descendants are found through it.
    DELETE FROM webhook_api_tokens WHERE id = ANY (ARRAY(
        SELECT k.id FROM webhook_api_tokens k
         WHERE k.id = ANY (old) AND k.tenant IS NOT NULL AND least(k.expires_at, k.revoked_at) < border
           AND (SELECT true FROM webhook_api_tokens c
                 WHERE c.tenant = k.tenant AND c.parent_id = k.id
                   AND c.id BETWEEN fencepost_uuid7_floor(k.created_at - interval '1 minute')
                                AND fencepost_uuid7_floor(least(k.expires_at, k.revoked_at) + interval '1 minute')
                 LIMIT 1) IS NULL
           FOR UPDATE SKIP LOCKED));
    RETURN old[most];
END $$;
