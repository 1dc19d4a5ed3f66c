-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- An endpoint, the events it receives, and how they are sent. A removed one stays for its history.
--   tenant               NULL for events without a tenant, '*' for those of every tenant
--   event_type_patterns  event_types as LIKE patterns
--   former_types         its last 20 sets of patterns, for events that were published before an edit; an empty one while it was off
--   state                its deliveries wait while it is paused or off, and while it is off it matches no event
--   off_at               since when it is off
--   stop_cause           why it was last paused, turned off or removed; see fencepost/subscriptions/states.py
--   off_periods          when it was off, with its event types then, and whether somebody gave up on what passed it by
--   import_ids           its ids in the sender that it was imported from; empty if it had none there
--   former_signatures    the signature's settings under each scheme that it has left
--   keeps_bodies         it has had a transformation, whose stored bodies retries still send
--   version              raised once by each transaction that changes it, which changed_in names
--   config_version       raised by every change to what is sent
CREATE TABLE webhook_subscriptions (
    id uuid NOT NULL,
    name text NOT NULL,
    endpoint_sealed bytea NOT NULL,
    endpoint_origin text NOT NULL,
    endpoint_masked text NOT NULL,
    event_types text[] DEFAULT '{*}'::text[] NOT NULL,
    signature_scheme text DEFAULT 'standard'::text NOT NULL,
    signature_header text,
    headers_sealed bytea,
    header_names text[] DEFAULT '{}'::text[] NOT NULL,
    max_attempts integer DEFAULT 5 NOT NULL,
    backoff_base_seconds double precision DEFAULT 15 NOT NULL,
    backoff_cap_seconds double precision DEFAULT 3600 NOT NULL,
    retry_preset text,
    retry_statuses integer[] DEFAULT '{}'::integer[] NOT NULL,
    no_retry_statuses integer[] DEFAULT '{}'::integer[] NOT NULL,
    max_in_flight integer,
    rate_limit_per_second double precision,
    ordered boolean DEFAULT false NOT NULL,
    paused_reason text,
    paused_at timestamp with time zone,
    resumed_at timestamp with time zone,
    config_version integer DEFAULT 1 NOT NULL,
    removed_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    updated_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    tenant text COLLATE pg_catalog."C",
    tenant_since timestamp with time zone,
    filter text,
    transform text,
    keeps_bodies boolean DEFAULT false NOT NULL,
    deadline_seconds double precision,
    user_agent text,
    success_statuses integer[] DEFAULT '{}'::integer[] NOT NULL,
    success_text text,
    failure_text text,
    oauth2 jsonb,
    oauth2_sealed bytea,
    certificate_subject text,
    certificate_expires_at timestamp with time zone,
    certificate_sealed bytea,
    types_since timestamp with time zone,
    certificate_authority text,
    signature_algorithm text,
    signature_encoding text,
    signature_prefix text,
    signature_content text,
    signature_timestamp_header text,
    standard_signature boolean DEFAULT false NOT NULL,
    transform_content_type text,
    header_templates text[] DEFAULT '{}'::text[] NOT NULL,
    http_method text DEFAULT 'POST'::text NOT NULL,
    former_signatures jsonb,
    off_when_gone boolean DEFAULT false NOT NULL,
    off_at timestamp with time zone,
    stop_cause text,
    off_periods jsonb,
    import_ids text[],
    state text DEFAULT 'active'::text NOT NULL,
    event_type_patterns text[] DEFAULT '{%}'::text[] NOT NULL,
    former_types jsonb,
    version bigint DEFAULT 1 NOT NULL,
    metadata jsonb DEFAULT '{}'::jsonb NOT NULL,
    managed boolean DEFAULT false NOT NULL,
    customer_max_in_flight integer,
    customer_rate_limit_per_second double precision,
    changed_in text,
    CONSTRAINT customer_limit_is_positive CHECK ((customer_max_in_flight > 0)),
    CONSTRAINT customer_rate_is_positive CHECK ((customer_rate_limit_per_second > (0)::double precision)),
    CONSTRAINT limit_is_positive CHECK ((max_in_flight > 0)),
    CONSTRAINT off_says_since CHECK (((state = 'off'::text) = (off_at IS NOT NULL))),
    CONSTRAINT state_is_known CHECK ((state = ANY (ARRAY['active'::text, 'paused'::text, 'off'::text]))),
    CONSTRAINT stopped_says_why CHECK (((state <> 'active'::text) = (paused_reason IS NOT NULL))),
    CONSTRAINT webhook_subscriptions_backoff_base_seconds_check CHECK ((backoff_base_seconds > (0)::double precision)),
    CONSTRAINT webhook_subscriptions_backoff_cap_seconds_check CHECK ((backoff_cap_seconds > (0)::double precision)),
    CONSTRAINT webhook_subscriptions_max_attempts_check CHECK (((max_attempts >= 1) AND (max_attempts <= 1000))),
    CONSTRAINT webhook_subscriptions_name_check CHECK ((name <> ''::text)),
    CONSTRAINT webhook_subscriptions_rate_limit_per_second_check CHECK ((rate_limit_per_second > (0)::double precision)),
    CONSTRAINT webhook_subscriptions_retry_preset_check CHECK ((retry_preset = ANY (ARRAY['standard-webhooks'::text, 'three-days'::text]))),
    CONSTRAINT webhook_subscriptions_signature_scheme_check CHECK ((signature_scheme = ANY (ARRAY['standard'::text, 'stripe'::text, 'prefixed'::text, 'ed25519'::text, 'github'::text, 'shopify'::text, 'svix'::text, 'custom'::text])))
);
ALTER TABLE ONLY webhook_subscriptions
    ADD CONSTRAINT webhook_subscriptions_pkey PRIMARY KEY (id);
CREATE INDEX webhook_subscriptions_by_metadata ON webhook_subscriptions USING gin (metadata jsonb_path_ops);
CREATE INDEX webhook_subscriptions_by_name ON webhook_subscriptions USING btree (name, id) WHERE (removed_at IS NULL);
CREATE INDEX webhook_subscriptions_by_prefix ON webhook_subscriptions USING btree (lower(name) COLLATE "C") WHERE (removed_at IS NULL);
CREATE INDEX webhook_subscriptions_certified ON webhook_subscriptions USING btree (certificate_expires_at) WHERE ((certificate_expires_at IS NOT NULL) AND (removed_at IS NULL));
CREATE INDEX webhook_subscriptions_filtered ON webhook_subscriptions USING btree (COALESCE(tenant, ''::text)) WHERE ((filter IS NOT NULL) AND (removed_at IS NULL));
CREATE INDEX webhook_subscriptions_of_app ON webhook_subscriptions USING btree (id) WHERE fencepost_names_app_events(event_types);
CREATE INDEX webhook_subscriptions_of_tenant ON webhook_subscriptions USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_subscriptions_shared_exact ON webhook_subscriptions USING gin (event_type_patterns) WITH (fastupdate=off) WHERE (((tenant <> '*'::text) OR (removed_at IS NOT NULL) OR (state = 'off'::text)) IS NOT TRUE);
CREATE INDEX webhook_subscriptions_shared_retyped ON webhook_subscriptions USING btree (types_since) WHERE (((tenant <> '*'::text) IS NOT TRUE) AND (types_since IS NOT NULL));
CREATE INDEX webhook_subscriptions_shared_wild ON webhook_subscriptions USING btree (id) WHERE ((((tenant <> '*'::text) OR (removed_at IS NOT NULL) OR (state = 'off'::text)) IS NOT TRUE) AND fencepost_has_wildcard(event_type_patterns));
CREATE INDEX webhook_subscriptions_stopped ON webhook_subscriptions USING btree (name, id) WHERE ((state = ANY (ARRAY['paused'::text, 'off'::text])) AND (removed_at IS NULL));
CREATE INDEX webhook_subscriptions_unowned ON webhook_subscriptions USING btree (id) WHERE ((COALESCE(tenant, '*'::text) = '*'::text) OR (tenant_since IS NOT NULL));
CREATE TRIGGER webhook_subscriptions_bodies BEFORE INSERT OR UPDATE OF transform ON webhook_subscriptions FOR EACH ROW WHEN ((new.transform IS NOT NULL)) EXECUTE FUNCTION webhook_keep_bodies();
CREATE TRIGGER webhook_subscriptions_flow AFTER INSERT OR UPDATE OF tenant, max_in_flight, rate_limit_per_second, customer_max_in_flight, customer_rate_limit_per_second, ordered, removed_at ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_keep_flow();
CREATE TRIGGER webhook_subscriptions_redirect AFTER UPDATE OF endpoint_sealed ON webhook_subscriptions FOR EACH ROW WHEN (((old.tenant_since IS NOT NULL) AND (new.endpoint_sealed <> old.endpoint_sealed) AND (fencepost_tenant() IS NOT NULL))) EXECUTE FUNCTION webhook_refuse_redirect();
CREATE TRIGGER webhook_subscriptions_removed_tenant AFTER INSERT OR UPDATE OF tenant ON webhook_subscriptions FOR EACH ROW WHEN ((new.tenant <> '*'::text)) EXECUTE FUNCTION webhook_refuse_removed_tenant();
CREATE CONSTRAINT TRIGGER webhook_subscriptions_tell_added AFTER INSERT ON webhook_subscriptions DEFERRABLE INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION webhook_tell_of_endpoint();
CREATE CONSTRAINT TRIGGER webhook_subscriptions_tell_changed AFTER UPDATE ON webhook_subscriptions DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN ((new.version <> old.version)) EXECUTE FUNCTION webhook_tell_of_endpoint();
CREATE TRIGGER webhook_subscriptions_tenant BEFORE INSERT OR UPDATE OF tenant ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_keep_tenant();
CREATE TRIGGER webhook_subscriptions_types BEFORE UPDATE OF event_type_patterns, state ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_keep_former_types();
CREATE TRIGGER webhook_subscriptions_version BEFORE INSERT OR UPDATE ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_keep_version();
CREATE TRIGGER webhook_subscriptions_was_off BEFORE UPDATE OF state, event_types ON webhook_subscriptions FOR EACH ROW WHEN ((((new.state = 'off'::text) <> (old.state = 'off'::text)) OR ((new.state = 'off'::text) AND (new.event_types <> old.event_types)))) EXECUTE FUNCTION webhook_keep_off_periods();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_subscriptions AS
 SELECT id,
    name,
    endpoint_sealed,
    endpoint_origin,
    endpoint_masked,
    event_types,
    event_type_patterns,
    signature_scheme,
    signature_header,
    headers_sealed,
    header_names,
    max_attempts,
    backoff_base_seconds,
    backoff_cap_seconds,
    retry_preset,
    retry_statuses,
    no_retry_statuses,
    max_in_flight,
    rate_limit_per_second,
    ordered,
    state,
    paused_reason,
    paused_at,
    resumed_at,
    config_version,
    removed_at,
    created_at,
    updated_at,
    tenant,
    tenant_since,
    filter,
    transform,
    keeps_bodies,
    deadline_seconds,
    user_agent,
    success_statuses,
    success_text,
    failure_text,
    oauth2,
    oauth2_sealed,
    certificate_subject,
    certificate_expires_at,
    certificate_sealed,
    types_since,
    former_types,
    certificate_authority,
    signature_algorithm,
    signature_encoding,
    signature_prefix,
    signature_content,
    signature_timestamp_header,
    standard_signature,
    transform_content_type,
    header_templates,
    http_method,
    former_signatures,
    off_when_gone,
    off_at,
    stop_cause,
    off_periods,
    import_ids,
    version,
    '{}'::jsonb AS metadata,
    managed,
    customer_max_in_flight,
    customer_rate_limit_per_second
   FROM webhook_subscriptions
  WHERE ((tenant = fencepost_tenant()) AND ((removed_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE))
  WITH CASCADED CHECK OPTION;
ALTER TABLE ONLY @views@.webhook_subscriptions ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- Encrypted signing secrets. Several are valid while a rotation overlaps.
CREATE TABLE webhook_signing_secrets (
    id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    sealed bytea NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    expires_at timestamp with time zone,
    public_key text
);
ALTER TABLE ONLY webhook_signing_secrets
    ADD CONSTRAINT webhook_signing_secrets_pkey PRIMARY KEY (id);
CREATE INDEX webhook_signing_secrets_of ON webhook_signing_secrets USING btree (subscription_id, created_at DESC);
ALTER TABLE ONLY webhook_signing_secrets
    ADD CONSTRAINT webhook_signing_secrets_subscription_id_fkey FOREIGN KEY (subscription_id) REFERENCES webhook_subscriptions(id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_signing_secrets AS
 SELECT id,
    subscription_id,
    sealed,
    created_at,
    expires_at,
    public_key
   FROM webhook_signing_secrets
  WHERE fencepost_owns_subscription(subscription_id)
  WITH CASCADED CHECK OPTION;


-- Creates a subscription's tenant, and refuses a change of tenant.
CREATE FUNCTION webhook_keep_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF OLD.tenant IS NOT NULL AND NEW.tenant IS DISTINCT FROM OLD.tenant THEN
        RAISE EXCEPTION 'the tenant of a subscription cannot be changed'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_is_fixed';
    END IF;
    IF TG_OP = 'UPDATE' AND OLD.tenant IS NULL AND NEW.tenant IS NOT NULL THEN
        NEW.tenant_since := fencepost_now();
    END IF;
    -- In a later edit, this would wait for a removal that waits for this row.
    IF OLD.tenant IS NULL AND NEW.tenant <> '*' THEN
        INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
    END IF;
    RETURN NEW;
END $$;


-- Records the periods in which a subscription is off, and sets off_at.
CREATE FUNCTION webhook_keep_off_periods() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    -- The fan-out goes by types_since when a subscription is turned off or on. The trigger that sets it fires first.
    changed_at CONSTANT timestamptz := CASE NEW.state WHEN OLD.state THEN fencepost_now() ELSE NEW.types_since END;
BEGIN
    NEW.off_at := CASE NEW.state WHEN 'off' THEN coalesce(OLD.off_at, changed_at) END;
    IF OLD.state = 'off' THEN
        NEW.off_periods := jsonb_set(NEW.off_periods, '{-1, until}', to_jsonb(changed_at));
    END IF;
    IF NEW.state = 'off' THEN
        NEW.off_periods := coalesce(NEW.off_periods, '[]')
                           || jsonb_build_object('since', changed_at, 'until', NULL, 'event_types', NEW.event_types);
    END IF;
    RETURN NEW;
END $$;


-- Turns a subscription's event types into LIKE patterns.
CREATE FUNCTION fencepost_patterns(event_types text[]) RETURNS text[]
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT ARRAY(SELECT regexp_replace(replace(t.glob, '_', '\_'), '\*+', '%', 'g') FROM unnest(event_types) AS t(glob)) $$;


-- Records the patterns that were in force until an edit, or until it was turned off or on.
CREATE FUNCTION webhook_keep_former_types() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    took CONSTANT text[] := CASE OLD.state WHEN 'off' THEN '{}' ELSE OLD.event_type_patterns END;
    takes CONSTANT text[] := CASE NEW.state WHEN 'off' THEN '{}' ELSE NEW.event_type_patterns END;
BEGIN
    IF took <> takes THEN
        NEW.types_since := fencepost_now();
        NEW.former_types := CASE WHEN jsonb_array_length(OLD.former_types) >= 20 THEN OLD.former_types - 0
                                 ELSE coalesce(OLD.former_types, '[]') END
                            || jsonb_build_object('patterns', took, 'until', extract(epoch FROM NEW.types_since));
    END IF;
    RETURN NEW;
END $$;


-- Sets keeps_bodies.
CREATE FUNCTION webhook_keep_bodies() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    NEW.keeps_bodies := true;
    RETURN NEW;
END $$;


-- Moves back the times that a fast clock left in the future. Once reached, they would keep events from endpoints.
CREATE FUNCTION webhook_correct_future_times() RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    -- The true time is unknown. Take one well before every event that waits, also in a source or an open transaction.
    early timestamptz;
BEGIN
    -- A tenant that reuses an id sees only what is newer than itself, so an earlier time would show it too much.
    UPDATE webhook_tenants t SET recreated_at = fencepost_now() WHERE t.recreated_at > fencepost_now();
    IF NOT EXISTS (SELECT FROM webhook_subscriptions s WHERE greatest(s.created_at, s.types_since, s.tenant_since) > fencepost_now())
       AND NOT EXISTS (SELECT FROM webhook_discard_rules r WHERE r.until > fencepost_now()) THEN
        RETURN;
    END IF;
    early := (SELECT least(fencepost_now(), min(o.created_at)) - interval '1 day' FROM webhook_tenant_outbox o);
    UPDATE webhook_subscriptions s
       SET created_at = CASE WHEN s.created_at > fencepost_now() THEN early ELSE s.created_at END,
           types_since = CASE WHEN s.types_since > fencepost_now() THEN early ELSE s.types_since END,
           tenant_since = CASE WHEN s.tenant_since > fencepost_now() THEN early ELSE s.tenant_since END,
           former_types = (SELECT jsonb_agg(CASE WHEN (f.was -> 'until')::numeric > extract(epoch FROM fencepost_now())
                                                 THEN f.was || jsonb_build_object('until', extract(epoch FROM early))
                                                 ELSE f.was END ORDER BY f.place)
                             FROM jsonb_array_elements(s.former_types) WITH ORDINALITY AS f(was, place))
     WHERE greatest(s.created_at, s.types_since, s.tenant_since) > fencepost_now();
    UPDATE webhook_discard_rules r SET since = least(r.since, early), until = early
     WHERE r.state IN ('DONE', 'FAILED') AND r.until > fencepost_now();
END $$;


-- Refuses a tenant's change of URL that would redirect deliveries from before the subscription was its own.
CREATE FUNCTION webhook_refuse_redirect() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF EXISTS (SELECT FROM webhook_deliveries d
                WHERE d.subscription_id = NEW.id AND d.tenant IS NULL
                  AND (d.worker_id IS NOT NULL OR (d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL))) THEN
        RAISE EXCEPTION 'The url cannot be changed yet. Try again later, or ask an operator to change it.'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'earlier_deliveries_keep_url';
    END IF;
    RETURN NULL;
END $$;


-- Refuses a subscription for a removed tenant. Its lock decides a race with the removal.
CREATE FUNCTION webhook_refuse_removed_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF OLD.tenant IS NULL THEN
        IF (SELECT t.removed_at IS NOT NULL FROM webhook_tenants t WHERE t.id = NEW.tenant FOR SHARE) THEN
            RAISE EXCEPTION 'This tenant was removed; create it again first.'
                USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_is_not_removed';
        END IF;
    END IF;
    RETURN NULL;
END $$;


-- Returns why a subscription is paused, as far as the caller may know.
CREATE FUNCTION fencepost_pause_reason(subscription uuid, reason text) RETURNS text
    LANGUAGE plpgsql STABLE STRICT
    AS $_$
BEGIN
    IF fencepost_tenant() IS NULL OR reason ~ '^(the endpoint answered 410 Gone|failing without one success since [-0-9: ]+ UTC)$' THEN
        RETURN reason;
    END IF;
    PERFORM FROM webhook_operator_actions o
      WHERE o.target = subscription::text AND o.action = 'subscription.pause' AND o.outcome = 'done' AND o.params ->> 'reason' = reason;
    RETURN CASE WHEN FOUND THEN reason ELSE 'paused by an operator' END;
END $_$;
