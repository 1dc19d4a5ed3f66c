-- Which event types were published, and checks of payloads against the catalogue's schemas.

CREATE TABLE webhook_published_types (
    name              text COLLATE "C" PRIMARY KEY,
    last_published_at timestamptz NOT NULL
);

-- Each pass follows the events in id order, at its own distance from the present. The later ones find events that were
-- committed late or came from a slow clock, and the last one begins with the history.
CREATE TABLE webhook_type_passes (
    lag     interval PRIMARY KEY,
    last_id uuid NOT NULL
);
INSERT INTO webhook_type_passes
VALUES ('0', fencepost_uuid7(fencepost_now() - interval '1 hour')),
       ('1 minute', fencepost_uuid7(fencepost_now() - interval '1 minute')),
       ('1 hour', '00000000-0000-0000-0000-000000000000');

GRANT SELECT ON webhook_published_types TO fencepost_dashboard;
GRANT SELECT, INSERT, UPDATE (last_published_at) ON webhook_published_types TO fencepost_worker;
GRANT SELECT, UPDATE (last_id) ON webhook_type_passes TO fencepost_worker;

-- Fan-out and producers ask whether any type is checked.
CREATE INDEX webhook_event_types_checked ON webhook_event_types (validation, name) WHERE validation <> 'off';

-- Producers cache schemas under this version. It is random, so that no two catalogues share one.
CREATE TABLE webhook_catalogue_version (version uuid PRIMARY KEY);
INSERT INTO webhook_catalogue_version VALUES (gen_random_uuid());

CREATE FUNCTION webhook_change_catalogue_version() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    UPDATE webhook_catalogue_version SET version = gen_random_uuid();
    RETURN NULL;
END $$;
CREATE TRIGGER webhook_event_types_version BEFORE INSERT OR UPDATE OR DELETE ON webhook_event_types
    FOR EACH STATEMENT EXECUTE FUNCTION webhook_change_catalogue_version();

-- The catalogue's version if any type refuses payloads, and the schema if this one does.
CREATE FUNCTION webhook_refusing_schema(event_type text, OUT version text, OUT schema text)
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    SELECT v.version INTO version FROM webhook_catalogue_version v
     WHERE EXISTS (SELECT FROM webhook_event_types t WHERE t.validation = 'refuse');
    IF event_type IS NOT NULL THEN
        SELECT t.schema INTO schema FROM webhook_event_types t WHERE t.name = event_type AND t.validation = 'refuse';
    END IF;
END $$;

CREATE FUNCTION webhook_is_key_used(idempotency_key text, for_tenant text) RETURNS boolean
    LANGUAGE sql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
SELECT EXISTS (SELECT FROM webhook_idempotency_keys k WHERE k.key = idempotency_key AND t.id IS NULL)
    OR EXISTS (SELECT FROM webhook_tenant_idempotency_keys k WHERE k.key = idempotency_key AND k.tenant = t.id)
  FROM coalesce(fencepost_tenant(), for_tenant) AS t(id)
$$;

REVOKE ALL ON FUNCTION webhook_change_catalogue_version, webhook_refusing_schema, webhook_is_key_used FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_refusing_schema, webhook_is_key_used TO fencepost_producer, fencepost_dashboard, fencepost_tenant;

-- A message has a path and a rule, but nothing of the payload, so it can outlive an erasure.
CREATE TABLE webhook_schema_findings (
    event_id   uuid PRIMARY KEY CONSTRAINT finding_of_event REFERENCES webhook_events ON DELETE CASCADE,
    event_type text COLLATE "C" NOT NULL,
    message    text NOT NULL,
    created_at timestamptz NOT NULL DEFAULT fencepost_now()
);
-- A type's page lists its newest findings.
CREATE INDEX webhook_schema_findings_of_type ON webhook_schema_findings (event_type, event_id);
GRANT INSERT ON webhook_schema_findings TO fencepost_worker;
GRANT SELECT ON webhook_schema_findings TO fencepost_dashboard;
