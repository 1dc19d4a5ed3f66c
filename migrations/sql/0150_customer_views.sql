CREATE VIEW webhook_retracted_events AS
SELECT * FROM webhook_retracted_events r WHERE (SELECT true FROM webhook_published_events e WHERE e.id = r.event_id);

CREATE VIEW webhook_unproven_events AS
SELECT * FROM webhook_unproven_events r WHERE (SELECT true FROM webhook_published_events e WHERE e.id = r.event_id);

-- Each view keeps its definition, and gains a condition or masks a column.
-- No index can serve these conditions, so they leave the choice of a path as it was.
DO $$
DECLARE
    is_not_withheld CONSTANT text := 'NOT webhook_is_withheld(r.event_id)';
    is_not_older CONSTANT text := '(%I < (SELECT webhook_tenant_since())) IS NOT TRUE';
    changed record;
    definition text;
BEGIN
    FOR changed IN
        SELECT v.*, 'WITH (' || array_to_string(c.reloptions, ', ') || ')' AS options
          FROM (VALUES
            -- The id is in most indexes of deliveries, so that counts still read no row.
            ('webhook_deliveries', '(id < (SELECT fencepost_uuid7_floor(webhook_tenant_since()))) IS NOT TRUE', NULL),
            ('webhook_subscriptions', format(is_not_older, 'removed_at'), NULL),
            ('webhook_events', format(is_not_older, 'created_at'), 'idempotency_key'),
            ('webhook_published_events', format(is_not_older, 'created_at'), NULL),
            ('webhook_backfill_events', format(is_not_older, 'created_at'), NULL),
            ('webhook_replays', format(is_not_older, 'created_at'), NULL),
            ('webhook_discards', format(is_not_older, 'created_at'), NULL),
            ('webhook_incidents', format(is_not_older, 'began_at'), NULL),
            ('webhook_mail', format(is_not_older, 'created_at'), NULL),
            ('webhook_api_tokens', format(is_not_older, 'created_at'), NULL),
            ('webhook_operator_actions', format(is_not_older, 'created_at'), NULL),
            ('webhook_bodies', is_not_withheld, NULL),
            ('webhook_references', is_not_withheld, NULL),
            ('webhook_hashed_references', is_not_withheld, NULL),
            ('webhook_reference_hashes', is_not_withheld, NULL),
            ('webhook_idempotency_keys', is_not_withheld, NULL),
            -- These keep their rows, which an erasure must delete and the backlog must count.
            ('webhook_payloads', NULL, 'sealed'),
            ('webhook_tenant_outbox', NULL, 'payload')) AS v(name, condition, masked)
          JOIN pg_class c ON c.oid = v.name::regclass
    LOOP
        definition := rtrim(pg_get_viewdef(changed.name::regclass), ';') || coalesce(' AND ' || changed.condition, '');
        IF changed.name = 'webhook_events' THEN
            definition := regexp_replace(definition, '(e\.)?\midempotency_key\M',
                                         format('CASE WHEN e.idempotency_key IS NOT NULL AND %s THEN e.idempotency_key END AS idempotency_key',
                                                replace(is_not_withheld, 'r.event_id', 'e.id')));
        ELSIF changed.masked IS NOT NULL THEN
            definition := regexp_replace(definition, format('(r\.)?\m%s\M', changed.masked),
                                         format('CASE WHEN %s THEN r.%2$s END AS %2$s', is_not_withheld, changed.masked));
        END IF;
        EXECUTE format('CREATE OR REPLACE VIEW %I %s AS %s', changed.name, changed.options, definition);
    END LOOP;
END $$;
