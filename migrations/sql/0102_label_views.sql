DO $$
BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_event_types AS
        SELECT name, description, group_name, example, schema, validation, deprecated, updated_at,
               false AS internal, NULL::text AS feature, label
          FROM %1$I.webhook_event_types WHERE name <> ALL ((SELECT webhook_closed_types(fencepost_tenant()))::text[])
        $view$, (current_schemas(false))[2]);
END $$;
