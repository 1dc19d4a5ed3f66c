ALTER TABLE webhook_tenants ADD COLUMN former_features jsonb;
ALTER TABLE webhook_event_types ADD COLUMN former_access jsonb;

CREATE FUNCTION webhook_keep_former_features() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    NEW.former_features := coalesce(OLD.former_features, '[]')
                           || jsonb_build_object('until', fencepost_now(), 'features', OLD.features);
    RETURN NEW;
END $$;

CREATE TRIGGER webhook_tenants_features BEFORE UPDATE OF features ON webhook_tenants
    FOR EACH ROW WHEN (NEW.features IS DISTINCT FROM OLD.features)
    EXECUTE FUNCTION webhook_keep_former_features();

CREATE FUNCTION webhook_keep_former_access() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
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

CREATE TRIGGER webhook_event_types_access BEFORE INSERT OR UPDATE OF internal, feature ON webhook_event_types
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_former_access();

CREATE FUNCTION webhook_closed_periods(whose text) RETURNS jsonb
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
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

CREATE VIEW webhook_published_events AS
SELECT e.id, e.event_type, e.tenant, e.only_subscription_id, e.created_at, e.erased_at,
       coalesce(e.relayed_at, e.created_at) AS stored_at,
       e.erased_at IS NULL
       AND NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.event_id = e.id)
       AND NOT EXISTS (SELECT FROM webhook_tenants t WHERE t.id = e.tenant AND t.removed_at IS NOT NULL) AS is_sendable
  FROM webhook_events e;
