-- The columns that revision 0147 filled take over. 0150_shut_out.sql drops the old ones, once no view reads them.
ALTER TABLE webhook_subscriptions RENAME state TO old_state;
ALTER TABLE webhook_subscriptions RENAME event_type_patterns TO old_patterns;
ALTER TABLE webhook_subscriptions RENAME former_types TO old_former_types;
ALTER TABLE webhook_subscriptions RENAME next_state TO state;
ALTER TABLE webhook_subscriptions RENAME next_patterns TO event_type_patterns;
ALTER TABLE webhook_subscriptions RENAME next_former_types TO former_types;

-- From version 18 on, NOT NULL is a constraint that is named after its column.
ALTER TABLE webhook_subscriptions ALTER old_state DROP NOT NULL, ALTER old_patterns DROP NOT NULL;
DO $$
DECLARE
    renaming text;
BEGIN
    FOR renaming IN
        SELECT format('ALTER TABLE webhook_subscriptions RENAME CONSTRAINT %I TO webhook_subscriptions_%s_not_null', c.conname, a.attname)
          FROM pg_constraint c JOIN pg_attribute a ON a.attrelid = c.conrelid AND ARRAY[a.attnum] = c.conkey
         WHERE c.conrelid = 'webhook_subscriptions'::regclass AND c.conname ^@ 'webhook_subscriptions_next_'
    LOOP
        EXECUTE renaming;
    END LOOP;
END $$;

DROP FUNCTION webhook_fill_next_columns CASCADE;
DROP FUNCTION webhook_keep_off CASCADE;

CREATE OR REPLACE FUNCTION webhook_keep_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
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

CREATE OR REPLACE FUNCTION webhook_keep_former_types() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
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

CREATE OR REPLACE FUNCTION webhook_keep_off_periods() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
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

CREATE OR REPLACE TRIGGER webhook_subscriptions_tenant BEFORE INSERT OR UPDATE OF tenant ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_tenant();
CREATE OR REPLACE TRIGGER webhook_subscriptions_types BEFORE UPDATE OF event_type_patterns, state ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_former_types();
CREATE OR REPLACE TRIGGER webhook_subscriptions_was_off BEFORE UPDATE OF state, event_types ON webhook_subscriptions
    FOR EACH ROW WHEN ((NEW.state = 'off') <> (OLD.state = 'off') OR NEW.state = 'off' AND NEW.event_types <> OLD.event_types)
    EXECUTE FUNCTION webhook_keep_off_periods();

CREATE OR REPLACE VIEW webhook_down_endpoints AS
SELECT i.subscription_id, i.id AS incident_id, i.down_since, i.probed_at
  FROM webhook_incidents i
 WHERE i.closed_at IS NULL AND i.down_since >= coalesce(i.resumed_at, '-infinity')
   AND CASE WHEN i.down_since = i.rests_since THEN i.rests_until > fencepost_now()
            ELSE i.down_since >= coalesce(i.last_success_at, '-infinity') END
   AND (SELECT s.retry_preset = 'three-days' AND s.ordered IS FALSE AND s.state = 'active' AND s.removed_at IS NULL
               AND (s.resumed_at > i.down_since) IS NOT TRUE
               AND (SELECT n.paused_reason FROM webhook_tenants n WHERE n.id = s.tenant) IS NULL
          FROM webhook_subscriptions s WHERE s.id = i.subscription_id);

CREATE OR REPLACE FUNCTION webhook_shared_subscribers(types_with_tenant text[], types_without_tenant text[])
RETURNS TABLE (event_type text, has_tenant boolean, id uuid, created_at timestamptz, max_attempts integer, ordered boolean,
               tenant text, tenant_since timestamptz, filter text, types_since timestamptz)
    LANGUAGE plpgsql STABLE ROWS 10
    SET plan_cache_mode = force_generic_plan
    SET enable_bitmapscan = on
    AS $$
#variable_conflict use_column
BEGIN
    IF cardinality(types_with_tenant) > 0 THEN   -- most installations have none for every tenant, and this costs less to ask
        PERFORM FROM webhook_subscriptions s WHERE s.tenant BETWEEN '*' AND '*' ORDER BY s.tenant LIMIT 1;
    END IF;
    IF FOUND THEN
        RETURN QUERY
        SELECT k.event_type, true, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.types_since
          FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.types_since, s.removed_at,
                       s.state, s.event_type_patterns
                  FROM webhook_subscriptions s WHERE s.tenant BETWEEN '*' AND '*' OFFSET 0) s
          JOIN (SELECT DISTINCT unnest(types_with_tenant)) AS k(event_type) ON k.event_type LIKE ANY (s.event_type_patterns)
         WHERE s.removed_at IS NULL AND s.state <> 'off' AND fencepost_takes_type(s.event_type_patterns, k.event_type);
    END IF;
    IF cardinality(types_without_tenant) > 0 THEN
        RETURN QUERY
        WITH kinds AS MATERIALIZED (SELECT DISTINCT unnest(types_without_tenant) AS event_type)
        SELECT k.event_type, false, s.*
          FROM kinds k
         CROSS JOIN LATERAL (
               SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.types_since
                 FROM webhook_subscriptions s
                WHERE (s.tenant <> '*' OR s.removed_at IS NOT NULL OR s.state = 'off') IS NOT TRUE
                  AND s.event_type_patterns @> ARRAY[replace(k.event_type, '_', '\_')] OFFSET 0) s
        UNION
        SELECT k.event_type, false, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.types_since
          FROM webhook_subscriptions s
          JOIN kinds k ON k.event_type LIKE ANY (s.event_type_patterns)
         WHERE (s.tenant <> '*' OR s.removed_at IS NOT NULL OR s.state = 'off') IS NOT TRUE
           AND fencepost_has_wildcard(s.event_type_patterns) AND fencepost_takes_type(s.event_type_patterns, k.event_type);
    END IF;
END $$;

CREATE OR REPLACE FUNCTION webhook_recipients(event_ids uuid[])
RETURNS TABLE (place integer, event_type text, node text, received_at timestamptz, subscription_id uuid,
               tenant text, max_attempts integer, ordered boolean, filter text)
    LANGUAGE sql STABLE
    AS $$
WITH
events AS MATERIALIZED (
    -- An edit that is dated after now was made while the clock was fast. It is already in force.
    SELECT i.place::integer, e.*, (SELECT fencepost_now()) AS now
      FROM unnest((SELECT event_ids)) WITH ORDINALITY AS i(id, place)
     CROSS JOIN LATERAL (SELECT e.event_type, e.tenant, e.only_subscription_id AS addressee, e.created_at, e.node
                           FROM webhook_events e WHERE e.id = i.id OFFSET 0) e
),
shared AS MATERIALIZED (
    SELECT * FROM webhook_shared_subscribers(ARRAY(SELECT e.event_type FROM events e WHERE e.tenant IS NOT NULL),
                                             ARRAY(SELECT e.event_type FROM events e WHERE e.tenant IS NULL))
),
-- The shared ones whose types have changed since the oldest event. A closed range, so that only their index looks cheap.
retyped AS MATERIALIZED (
    SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.types_since, s.former_types
      FROM webhook_subscriptions s
     WHERE (s.tenant <> '*') IS NOT TRUE AND s.types_since > (SELECT min(e.created_at) FROM events e) AND s.types_since < 'infinity'
)
SELECT e.place, e.event_type, e.node, e.created_at, s.id, nullif(s.tenant, '*'), s.max_attempts, s.ordered, s.filter
  FROM events e
 CROSS JOIN LATERAL (
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM shared s
        WHERE s.event_type = e.event_type AND s.has_tenant = (e.tenant IS NOT NULL) AND e.addressee IS NULL
          AND (s.types_since > e.created_at AND s.types_since <= e.now) IS NOT TRUE
       UNION ALL
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM retyped s
        WHERE e.addressee IS NULL AND s.removed_at IS NULL AND s.types_since > e.created_at AND s.types_since <= e.now
          AND fencepost_took_type(s.former_types, e.created_at, e.event_type)
       UNION ALL
       -- The tenant's own. A range and no other condition, so that no statistics make another path look cheaper than its index.
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.former_types,
                      s.types_since, s.state, s.event_type_patterns
                 FROM webhook_subscriptions s WHERE s.tenant BETWEEN e.tenant AND e.tenant OFFSET 0) s
        WHERE e.tenant IS NOT NULL AND e.addressee IS NULL AND s.removed_at IS NULL
          AND CASE WHEN s.types_since > e.created_at AND s.types_since <= e.now
                   THEN fencepost_took_type(s.former_types, e.created_at, e.event_type)
                   ELSE s.state <> 'off' AND e.event_type LIKE ANY (s.event_type_patterns) END
       UNION ALL
       -- The one that the event is addressed to, whatever its types. A test has one attempt, and reaches it even if it is off.
       SELECT s.id, s.created_at, CASE WHEN fencepost_is_test(e.event_type) THEN 1 ELSE s.max_attempts END, s.ordered, s.tenant,
              s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.off_at
                 FROM webhook_subscriptions s WHERE s.id = e.addressee OFFSET 0) s
        WHERE e.addressee IS NOT NULL AND s.removed_at IS NULL
          AND ((s.off_at <= e.created_at) IS NOT TRUE OR fencepost_is_test(e.event_type))) s
 WHERE (s.created_at <= e.created_at OR s.created_at > e.now)
   AND (s.tenant IS NOT DISTINCT FROM e.tenant OR s.tenant = '*')
   AND (e.tenant IS NULL OR s.tenant_since IS NULL OR s.tenant_since <= e.created_at OR s.tenant_since > e.now)
   AND CASE WHEN s.tenant <> '*' AND e.event_type = ANY (ARRAY(
            SELECT t.name FROM webhook_event_types t WHERE t.internal OR t.feature IS NOT NULL))
            THEN cardinality(webhook_closed_types(s.tenant, e.event_type)) = 0 ELSE true END
$$;
