ALTER TABLE webhook_event_types
    ADD COLUMN internal boolean NOT NULL DEFAULT false, ADD COLUMN feature text,
    ADD CONSTRAINT internal_or_feature CHECK (NOT internal OR feature IS NULL);

-- Serves webhook_closed_types. It is empty where no type is private.
CREATE INDEX webhook_event_types_private ON webhook_event_types (name) WHERE internal OR feature IS NOT NULL;

CREATE FUNCTION webhook_closed_types(whose text, only_type text DEFAULT NULL) RETURNS text[]
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    -- Names are ASCII and sort before a tilde, so one range serves both questions.
    RETURN ARRAY(SELECT t.name FROM webhook_event_types t
                  WHERE (t.internal OR t.feature IS NOT NULL) AND whose <> '*'
                    AND t.name BETWEEN coalesce(only_type, '') AND coalesce(only_type, '~')
                    AND (t.feature = ANY ((SELECT n.features FROM webhook_tenants n WHERE n.id = whose)::text[])) IS NOT TRUE);
END $$;
REVOKE ALL ON FUNCTION webhook_closed_types(text, text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_closed_types(text, text) TO fencepost_worker, fencepost_dashboard, fencepost_tenant;

CREATE TABLE webhook_once_private_types (name text COLLATE "C" PRIMARY KEY);
GRANT SELECT ON webhook_once_private_types TO fencepost_dashboard;

CREATE FUNCTION webhook_note_private_type() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_once_private_types VALUES (NEW.name) ON CONFLICT DO NOTHING;
    UPDATE fencepost_schema_version SET serves_from = '0080' WHERE serves_from < '0080';
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_note_private_type() FROM PUBLIC;

-- ALWAYS, so that it also fires on the nodes of a fleet, when their copy arrives.
CREATE TRIGGER webhook_event_types_private AFTER INSERT OR UPDATE ON webhook_event_types
    FOR EACH ROW WHEN (NEW.internal OR NEW.feature IS NOT NULL) EXECUTE FUNCTION webhook_note_private_type();
ALTER TABLE webhook_event_types ENABLE ALWAYS TRIGGER webhook_event_types_private;
