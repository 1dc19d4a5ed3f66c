CREATE TABLE webhook_environment (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    names text[] NOT NULL DEFAULT '{}',
    is_open boolean NOT NULL DEFAULT false,
    is_detached boolean NOT NULL DEFAULT false,
    instance text
);

CREATE FUNCTION fencepost_instance() RETURNS text
    LANGUAGE sql STABLE SET search_path FROM CURRENT
    AS $$
SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(), 'webhook_environment'::regclass::oid)
$$;

ALTER TABLE webhook_workers
    ADD COLUMN environment text,
    ADD COLUMN failing_jobs jsonb NOT NULL DEFAULT '{}';

CREATE FUNCTION webhook_accepts_environment(name text) RETURNS boolean
    LANGUAGE sql STABLE SET search_path FROM CURRENT
    AS $$
SELECT name = ANY (e.names)
       OR e.names = '{}'
       OR ((e.is_open OR e.names = '{""}') AND e.instance = fencepost_instance())
  FROM webhook_environment e
$$;

CREATE FUNCTION webhook_join_environment(name text) RETURNS text[]
    LANGUAGE sql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
UPDATE webhook_environment e
   SET names = array_remove(e.names, name) || name, instance = fencepost_instance()
 WHERE (name <> ALL (e.names) OR e.instance IS DISTINCT FROM fencepost_instance())
   AND webhook_accepts_environment(name);
SELECT e.names FROM webhook_environment e;
$$;

CREATE FUNCTION webhook_read_environment(name text, silence interval)
RETURNS TABLE (names text[], is_open boolean, is_detached boolean, is_accepted boolean, held text[], is_sending boolean)
    LANGUAGE plpgsql STABLE SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    RETURN QUERY
    SELECT e.names, e.is_open, e.is_detached, webhook_accepts_environment(name), coalesce(w.held, '{}'),
           -- A fresh copy also has the heartbeats of the original's workers.
           (w.has_accepted AND e.instance = fencepost_instance()) IS TRUE
      FROM webhook_environment e
     CROSS JOIN LATERAL (
           SELECT array_agg(DISTINCT w.environment) FILTER (WHERE w.environment IS NOT NULL AND w.environment <> ALL (e.names)) AS held,
                  bool_or(w.environment IS NULL OR w.environment = ANY (e.names)) AS has_accepted
             FROM webhook_workers w
            WHERE w.state <> 'stopped' AND w.beat_at > fencepost_now() - silence) w;
END $$;
