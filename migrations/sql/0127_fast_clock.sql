CREATE OR REPLACE FUNCTION webhook_recipients(event_ids uuid[])
RETURNS TABLE (place integer, event_type text, node text, received_at timestamptz, subscription_id uuid,
               tenant text, max_attempts integer, ordered boolean, filter text)
    LANGUAGE sql STABLE
    AS $$
WITH
events AS MATERIALIZED (
    -- An edit that is dated after now was made while the clock was fast. It is already in force.
    SELECT i.place::integer, e.*, fencepost_now() AS now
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
          AND (s.types_since > e.created_at AND s.types_since <= e.now) IS NOT TRUE
       UNION ALL
       -- Those whose types have changed since. A closed range, and no condition on the tenant, so that only their index looks cheap.
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.former_types
                 FROM webhook_subscriptions s
                WHERE s.types_since > e.created_at AND s.types_since <= e.now AND s.tenant_patterns IS NULL OFFSET 0) s
        WHERE e.addressee IS NULL AND s.removed_at IS NULL AND coalesce(s.tenant, '*') = '*'
          AND fencepost_took_type(s.former_types, e.created_at, e.event_type)
       UNION ALL
       -- The tenant's own. A range and no other condition, so that no statistics make another path look cheaper than its index.
       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter
         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter, s.removed_at, s.former_types,
                      s.types_since, s.tenant_patterns
                 FROM webhook_subscriptions s WHERE s.tenant BETWEEN e.tenant AND e.tenant OFFSET 0) s
        WHERE e.tenant IS NOT NULL AND e.addressee IS NULL AND s.removed_at IS NULL
          AND CASE WHEN s.types_since > e.created_at AND s.types_since <= e.now
                   THEN fencepost_took_type(s.former_types, e.created_at, e.event_type)
                   ELSE e.event_type LIKE ANY (s.tenant_patterns) END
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

-- A discard never reaches into the future, unless it was made while the clock was fast.
CREATE OR REPLACE VIEW webhook_discarded_events AS
SELECT e.id AS event_id, r.id AS discard_id, r.state, r.started_by, r.reason
  FROM webhook_events e
  JOIN webhook_discard_rules r
    ON e.created_at < r.until AND e.created_at >= r.since AND fencepost_is_held(e.event_type, r.patterns)
 WHERE r.state IN ('RUNNING', 'DONE', 'FAILED') AND (r.state = 'RUNNING' OR r.until <= fencepost_now());

CREATE FUNCTION webhook_correct_future_times() RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
DECLARE
    -- The true time is unknown. Take one well before every event that waits, also in a source or an open transaction.
    early timestamptz;
BEGIN
    IF NOT EXISTS (SELECT FROM webhook_subscriptions s WHERE greatest(s.created_at, s.types_since, s.tenant_since) > fencepost_now())
       AND NOT EXISTS (SELECT FROM webhook_discard_rules r WHERE r.until > fencepost_now()) THEN
        RETURN;
    END IF;
    early := (SELECT least(fencepost_now(), min(o.created_at)) - interval '1 day' FROM webhook_outboxes o);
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
