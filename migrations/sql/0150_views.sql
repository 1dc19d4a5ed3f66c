CREATE VIEW webhook_obstacles AS SELECT reason, NULL::text AS message FROM webhook_obstacles;

-- A view cannot lose a column. So each gets a successor, and the views that read it are pointed at that.
DO $$
DECLARE
    tables CONSTANT text := (current_schemas(false))[2];
    own CONSTANT text := 'tenant = fencepost_tenant() WITH CHECK OPTION';
    replaced record;
    columns text;
    readers text[];
    reader text;
BEGIN
    FOR replaced IN
        SELECT * FROM (VALUES
            ('webhook_subscriptions', 'needs_revision', own),
            ('webhook_subscriptions', 'tenant_patterns', own),
            ('webhook_replays', 'nodes', own),
            ('webhook_replays', 'recent', own),
            ('webhook_discards', 'nodes', own),
            ('webhook_replay_parts', 'fraction',
             'subscription_id IN (SELECT id FROM webhook_subscriptions) AND fencepost_owns_replay(replay_id) WITH CHECK OPTION'),
            ('webhook_tenants', 'node', 'id = fencepost_tenant()')) AS v(name, dropped, condition)
    LOOP
        SELECT string_agg(
                   CASE concat(replaced.name, '.', a.attname)
                       WHEN 'webhook_tenants.paused_reason' THEN
                           $sql$CASE WHEN NOT is_reason_hidden THEN paused_reason
                                     WHEN paused_reason IS NOT NULL THEN 'paused by an operator' END AS paused_reason$sql$
                       WHEN 'webhook_tenants.portal_contacts' THEN $sql$'{}'::jsonb AS portal_contacts$sql$
                       ELSE quote_ident(a.attname) END,
                   ', ' ORDER BY a.attnum) INTO columns
          FROM pg_attribute a WHERE a.attrelid = replaced.name::regclass AND a.attname <> replaced.dropped;
        readers := ARRAY(
            SELECT DISTINCT format('CREATE OR REPLACE VIEW %s %s AS %s', v.oid::regclass,
                                   'WITH (' || array_to_string(v.reloptions, ', ') || ')', pg_get_viewdef(v.oid))
              FROM pg_depend d
              JOIN pg_rewrite r ON r.oid = d.objid AND d.classid = 'pg_rewrite'::regclass
              JOIN pg_class v ON v.oid = r.ev_class AND v.oid <> d.refobjid
             WHERE d.refobjid = replaced.name::regclass);

        EXECUTE format('ALTER VIEW %I RENAME TO webhook_replaced', replaced.name);
        EXECUTE format('CREATE VIEW %1$I AS SELECT %2$s FROM %3$I.%1$I WHERE %4$s', replaced.name, columns, tables, replaced.condition);
        IF replaced.condition = own THEN
            EXECUTE format('ALTER VIEW %I ALTER tenant SET DEFAULT fencepost_tenant()', replaced.name);
        END IF;
        FOREACH reader IN ARRAY readers LOOP
            EXECUTE reader;
        END LOOP;
        DROP VIEW webhook_replaced;
    END LOOP;
END $$;

-- Which bulk actions met a row, and PostgreSQL's message, are the operator's business.
DO $$ BEGIN
    EXECUTE format($view$
        CREATE OR REPLACE VIEW webhook_refused_rows AS
        SELECT step, id, ''::text AS error, since, refused_at, retry_at, '{}'::uuid[] AS bulk_ids, is_locked
          FROM %I.webhook_refused_rows r
         WHERE (SELECT true FROM webhook_deliveries d WHERE d.id = r.id) OR (SELECT true FROM webhook_events e WHERE e.id = r.id)
        $view$, (current_schemas(false))[2]);
END $$;

ALTER VIEW webhook_api_tokens RENAME secret_hash TO credential_hash;
