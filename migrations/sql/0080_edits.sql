-- A node holds events back while it lacks an edit of who may receive a type.
CREATE OR REPLACE FUNCTION webhook_note_edit() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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
