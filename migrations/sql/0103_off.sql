ALTER TABLE webhook_subscriptions
    ADD COLUMN off_when_gone boolean NOT NULL DEFAULT false,
    ADD COLUMN off_at timestamptz;

CREATE FUNCTION fencepost_patterns(event_types text[]) RETURNS text[]
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT ARRAY(SELECT regexp_replace(replace(t.glob, '_', '\_'), '\*+', '%', 'g') FROM unnest(event_types) AS t(glob)) $$;

CREATE FUNCTION webhook_keep_off() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.state = 'active' THEN
        NEW.off_at := NULL;
    ELSIF OLD.state = 'active' AND NEW.off_when_gone AND NEW.paused_reason = 'the endpoint answered 410 Gone' THEN
        NEW.off_at := NEW.paused_at;
    END IF;
    IF NEW.off_at IS NOT NULL THEN
        NEW.event_type_patterns := '{(off)}';   -- no event type has parentheses
    ELSIF OLD.off_at IS NOT NULL THEN
        NEW.event_type_patterns := fencepost_patterns(NEW.event_types);
    END IF;
    RETURN NEW;
END $$;

-- Triggers fire in the order of their names, so the other two see this one's patterns.
CREATE TRIGGER webhook_subscriptions_off BEFORE UPDATE OF state, off_at, event_type_patterns ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_off();
CREATE OR REPLACE TRIGGER webhook_subscriptions_tenant
    BEFORE INSERT OR UPDATE OF tenant, event_type_patterns, state, off_at ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_tenant();
CREATE OR REPLACE TRIGGER webhook_subscriptions_types
    BEFORE UPDATE OF event_type_patterns, tenant_patterns, state, off_at ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_former_types();

CREATE OR REPLACE FUNCTION webhook_recipients(event_ids uuid[])
RETURNS TABLE (place integer, event_type text, node text, received_at timestamptz, subscription_id uuid,
               tenant text, max_attempts integer, ordered boolean, filter text)
    LANGUAGE sql STABLE
    AS $$
WITH
events AS MATERIALIZED (
    SELECT i.place::integer, e.*
      FROM unnest((SELECT event_ids)) WITH ORDINALITY AS i(id, place)
     CROSS JOIN LATERAL (SELECT e.event_type, e.tenant, e.only_subscription_id AS addressee, e.created_at, e.node
                           FROM webhook_events e WHERE e.id = i.id OFFSET 0) e
),
shared AS MATERIALIZED (
    SELECT * FROM webhook_shared_subscribers(ARRAY(SELECT e.event_type FROM events e WHERE e.tenant IS NOT NULL),
                                             ARRAY(SELECT e.event_type FROM events e WHERE e.tenant IS NULL))
)
SELECT e.place, e.event_type, e.node, e.created_at, s.id, nullif(s.tenant, '*'), s.max_attempts, s.ordered, s.filter
  FROM events e
 CROSS JOIN LATERAL (
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM shared s
        WHERE s.event_type = e.event_type AND s.has_tenant = (e.tenant IS NOT NULL) AND e.addressee IS NULL
          AND (s.types_since > e.created_at) IS NOT TRUE
       UNION ALL
       -- Those whose types have changed since. A closed range, and no condition on the tenant, so that only their index looks cheap.
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.former_types
                 FROM webhook_subscriptions s
                WHERE s.types_since > e.created_at AND s.types_since < 'infinity' AND s.tenant_patterns IS NULL OFFSET 0) s
        WHERE e.addressee IS NULL AND s.removed_at IS NULL AND coalesce(s.tenant, '*') = '*'
          AND fencepost_took_type(s.former_types, e.created_at, e.event_type)
       UNION ALL
       -- The tenant's own. A range and no other condition, so that no statistics make another path look cheaper than its index.
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.former_types,
                      s.types_since, s.tenant_patterns
                 FROM webhook_subscriptions s WHERE s.tenant BETWEEN e.tenant AND e.tenant OFFSET 0) s
        WHERE e.tenant IS NOT NULL AND e.addressee IS NULL AND s.removed_at IS NULL
          AND CASE WHEN s.types_since > e.created_at THEN fencepost_took_type(s.former_types, e.created_at, e.event_type)
                   ELSE e.event_type LIKE ANY (s.tenant_patterns) END
       UNION ALL
       -- The one that the event is addressed to, whatever its types.
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.off_at
                 FROM webhook_subscriptions s WHERE s.id = e.addressee OFFSET 0) s
        WHERE e.addressee IS NOT NULL AND s.removed_at IS NULL AND (s.off_at <= e.created_at) IS NOT TRUE) s
 WHERE s.created_at <= e.created_at
   AND (s.tenant IS NOT DISTINCT FROM e.tenant OR s.tenant = '*')
   AND (e.tenant IS NULL OR s.tenant_since IS NULL OR s.tenant_since <= e.created_at)
   AND CASE WHEN s.tenant <> '*' AND e.event_type = ANY (ARRAY(
            SELECT t.name FROM webhook_event_types t WHERE t.internal OR t.feature IS NOT NULL))
            THEN cardinality(webhook_closed_types(s.tenant, e.event_type)) = 0 ELSE true END
$$;
