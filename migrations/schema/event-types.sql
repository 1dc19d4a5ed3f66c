-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The event catalogue. json rather than jsonb keeps the author's order of keys.
CREATE TABLE webhook_event_types (
    name text NOT NULL COLLATE pg_catalog."C",
    description text DEFAULT ''::text NOT NULL,
    group_name text DEFAULT ''::text NOT NULL,
    example json,
    schema json,
    validation text DEFAULT 'off'::text NOT NULL,
    deprecated boolean DEFAULT false NOT NULL,
    updated_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    internal boolean DEFAULT false NOT NULL,
    feature text,
    label text DEFAULT ''::text NOT NULL,
    former_access jsonb,
    CONSTRAINT internal_or_feature CHECK (((NOT internal) OR (feature IS NULL))),
    CONSTRAINT validation_known CHECK ((validation = ANY (ARRAY['off'::text, 'note'::text, 'refuse'::text]))),
    CONSTRAINT validation_needs_schema CHECK (((validation = 'off'::text) OR (schema IS NOT NULL)))
);
ALTER TABLE ONLY webhook_event_types
    ADD CONSTRAINT webhook_event_types_pkey PRIMARY KEY (name);
CREATE INDEX webhook_event_types_checked ON webhook_event_types USING btree (validation, name) WHERE (validation <> 'off'::text);
CREATE INDEX webhook_event_types_private ON webhook_event_types USING btree (name) WHERE (internal OR (feature IS NOT NULL));
CREATE TRIGGER webhook_event_types_access BEFORE INSERT OR UPDATE OF internal, feature ON webhook_event_types FOR EACH ROW EXECUTE FUNCTION webhook_keep_former_access();
CREATE TRIGGER webhook_event_types_private AFTER INSERT OR UPDATE ON webhook_event_types FOR EACH ROW WHEN ((new.internal OR (new.feature IS NOT NULL))) EXECUTE FUNCTION webhook_note_private_type();
ALTER TABLE webhook_event_types ENABLE ALWAYS TRIGGER webhook_event_types_private;
CREATE TRIGGER webhook_event_types_version BEFORE INSERT OR DELETE OR UPDATE ON webhook_event_types FOR EACH STATEMENT EXECUTE FUNCTION webhook_change_catalogue_version();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_event_types AS
 SELECT name,
    description,
    group_name,
    example,
    schema,
    validation,
    deprecated,
    updated_at,
    false AS internal,
    NULL::text AS feature,
    label
   FROM webhook_event_types
  WHERE (name <> ALL (( SELECT webhook_closed_types(fencepost_tenant()) AS webhook_closed_types)::text[]));


-- Returns the private event types that a tenant neither sees nor receives: all of them, or only one.
CREATE FUNCTION webhook_closed_types(whose text, only_type text DEFAULT NULL::text) RETURNS text[]
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    -- Names are ASCII and sort before a tilde, so one range serves both questions.
    RETURN ARRAY(SELECT t.name FROM webhook_event_types t
                  WHERE (t.internal OR t.feature IS NOT NULL) AND whose <> '*'
                    AND t.name BETWEEN coalesce(only_type, '') AND coalesce(only_type, '~')
                    AND (t.feature = ANY ((SELECT n.features FROM webhook_tenants n WHERE n.id = whose)::text[])) IS NOT TRUE);
END $$;


-- Returns when each private event type was closed to a tenant, as an object of multiranges.
CREATE FUNCTION webhook_closed_periods(whose text) RETURNS jsonb
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN (
        WITH
        types AS (
            SELECT t.name, was.internal, was.feature,
                   tstzrange(lag(was.until) OVER (PARTITION BY t.name ORDER BY was.until), was.until) AS period
              FROM webhook_event_types t
             CROSS JOIN LATERAL (
                   SELECT * FROM jsonb_to_recordset(t.former_access) AS f(until timestamptz, internal boolean, feature text)
                   UNION ALL
                   SELECT NULL, t.internal, t.feature) was
             WHERE t.internal OR t.feature IS NOT NULL OR t.former_access IS NOT NULL
        ),
        features AS (
            SELECT had.features, tstzrange(lag(had.until) OVER (ORDER BY had.until), had.until) AS period
              FROM webhook_tenants n
             CROSS JOIN LATERAL (
                   SELECT * FROM jsonb_to_recordset(n.former_features) AS f(until timestamptz, features text[])
                   UNION ALL
                   SELECT NULL, n.features) had
             WHERE n.id = whose
        )
        SELECT jsonb_object_agg(c.name, c.periods)
          FROM (SELECT t.name, range_agg(t.period * f.period) AS periods
                  FROM types t CROSS JOIN features f
                 WHERE (t.internal OR t.feature IS NOT NULL) AND (t.feature = ANY (f.features)) IS NOT TRUE
                 GROUP BY t.name) c);
END $$;


-- Records who could get an event type before an edit.
CREATE FUNCTION webhook_keep_former_access() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    -- A type is public until it is in the catalogue. A restored row brings its own history.
    IF (NEW.internal, NEW.feature) IS DISTINCT FROM (OLD.internal IS TRUE, OLD.feature)
       AND NEW.former_access IS NOT DISTINCT FROM OLD.former_access THEN
        NEW.former_access := coalesce(OLD.former_access, '[]')
                             || jsonb_build_object('until', fencepost_now(), 'internal', OLD.internal, 'feature', OLD.feature);
    END IF;
    RETURN NEW;
END $$;


-- Records the features that a tenant had before an edit.
CREATE FUNCTION webhook_keep_former_features() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    NEW.former_features := coalesce(OLD.former_features, '[]')
                           || jsonb_build_object('until', fencepost_now(), 'features', OLD.features);
    RETURN NEW;
END $$;


-- The types that have ever been private, whose events `verify` does not expect at tenants' subscriptions.
CREATE TABLE webhook_once_private_types (
    name text NOT NULL COLLATE pg_catalog."C"
);
ALTER TABLE ONLY webhook_once_private_types
    ADD CONSTRAINT webhook_once_private_types_pkey PRIMARY KEY (name);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_once_private_types AS
 SELECT name
   FROM webhook_once_private_types p
  WHERE (name <> ALL (( SELECT webhook_closed_types(fencepost_tenant()) AS webhook_closed_types)::text[]));


-- Fills that table.
CREATE FUNCTION webhook_note_private_type() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF fencepost_is_replicating() THEN   -- a subscriber gets this row from its publisher
        RETURN NULL;
    END IF;
    INSERT INTO webhook_once_private_types VALUES (NEW.name) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;


-- A random version, under which producers cache schemas.
CREATE TABLE webhook_catalogue_version (
    version uuid NOT NULL
);
ALTER TABLE ONLY webhook_catalogue_version
    ADD CONSTRAINT webhook_catalogue_version_pkey PRIMARY KEY (version);


-- Replaces that version at every edit.
CREATE FUNCTION webhook_change_catalogue_version() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    UPDATE webhook_catalogue_version SET version = gen_random_uuid();
    RETURN NULL;
END $$;


-- Returns the version if any type refuses invalid payloads, and this type's schema if it does.
CREATE FUNCTION webhook_refusing_schema(event_type text, OUT version text, OUT schema text) RETURNS record
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    SELECT v.version INTO version FROM webhook_catalogue_version v
     WHERE EXISTS (SELECT FROM webhook_event_types t WHERE t.validation = 'refuse');
    IF event_type IS NOT NULL THEN
        SELECT t.schema INTO schema FROM webhook_event_types t WHERE t.name = event_type AND t.validation = 'refuse';
    END IF;
END $$;


-- Events whose schema check is still to run. Fan-out only queues it, since a payload can make it slow.
CREATE TABLE webhook_unchecked_events (
    event_id uuid NOT NULL,
    due_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    is_slow boolean DEFAULT false NOT NULL
);
ALTER TABLE ONLY webhook_unchecked_events
    ADD CONSTRAINT webhook_unchecked_events_pkey PRIMARY KEY (event_id);
ALTER TABLE ONLY webhook_unchecked_events
    ADD CONSTRAINT unchecked_event FOREIGN KEY (event_id) REFERENCES webhook_events(id) ON DELETE CASCADE;


-- Why an event does not fit its schema. The message has nothing of the payload.
CREATE TABLE webhook_schema_findings (
    event_id uuid NOT NULL,
    event_type text NOT NULL COLLATE pg_catalog."C",
    message text NOT NULL,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_schema_findings
    ADD CONSTRAINT webhook_schema_findings_pkey PRIMARY KEY (event_id);
CREATE INDEX webhook_schema_findings_of_type ON webhook_schema_findings USING btree (event_type, event_id);
ALTER TABLE ONLY webhook_schema_findings
    ADD CONSTRAINT finding_of_event FOREIGN KEY (event_id) REFERENCES webhook_events(id) ON DELETE CASCADE;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_schema_findings AS
 SELECT event_id,
    event_type,
    message,
    created_at
   FROM webhook_schema_findings
  WHERE false;


-- When each event type was last published.
CREATE TABLE webhook_published_types (
    name text NOT NULL COLLATE pg_catalog."C",
    last_published_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_published_types
    ADD CONSTRAINT webhook_published_types_pkey PRIMARY KEY (name);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_published_types AS
 SELECT name,
    last_published_at
   FROM webhook_published_types
  WHERE false;


-- The positions of the scans that fill that table. The later ones find events that were committed late.
CREATE TABLE webhook_type_passes (
    lag interval NOT NULL,
    last_id uuid NOT NULL
);
ALTER TABLE ONLY webhook_type_passes
    ADD CONSTRAINT webhook_type_passes_pkey PRIMARY KEY (lag);
