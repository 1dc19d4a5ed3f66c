-- Written by `make docs`, for reading. To change the schema, add a migration.

-- The values of FENCEPOST_ENVIRONMENT whose workers may send from this database.
--   is_detached  it is a copy that was made safe
--   instance     where a program with one of these names last ran
CREATE TABLE webhook_environment (
    is_only_row boolean DEFAULT true NOT NULL,
    names text[] DEFAULT '{}'::text[] NOT NULL,
    is_detached boolean DEFAULT false NOT NULL,
    instance text,
    CONSTRAINT webhook_environment_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_environment
    ADD CONSTRAINT webhook_environment_pkey PRIMARY KEY (is_only_row);
GRANT SELECT ON TABLE webhook_environment TO fencepost_worker;


-- Differs in any copy of this database, and after a restart.
CREATE FUNCTION fencepost_instance() RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO 'public', 'pg_temp'
    AS $$
SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(), 'webhook_environment'::regclass::oid)
$$;
REVOKE ALL ON FUNCTION fencepost_instance() FROM PUBLIC;


-- Accepts a known name and the first one. While it is unnamed, the original also accepts new names.
CREATE FUNCTION webhook_accepts_environment(name text) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO 'public', 'pg_temp'
    AS $$
SELECT name = ANY (e.names)
       OR e.names = '{}'
       OR (e.names = '{""}' AND e.instance = fencepost_instance())
  FROM webhook_environment e
$$;
REVOKE ALL ON FUNCTION webhook_accepts_environment(name text) FROM PUBLIC;


-- Records a name if it is accepted, and returns all names.
CREATE FUNCTION webhook_join_environment(name text) RETURNS text[]
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
UPDATE webhook_environment e
   SET names = array_remove(e.names, name) || name, instance = fencepost_instance()
 WHERE (name <> ALL (e.names) OR e.instance IS DISTINCT FROM fencepost_instance())
   AND webhook_accepts_environment(name);
SELECT e.names FROM webhook_environment e;
$$;
REVOKE ALL ON FUNCTION webhook_join_environment(name text) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_join_environment(name text) TO fencepost_worker;


-- Returns the names, and which running workers hold back.
CREATE FUNCTION webhook_read_environment(name text, silence interval) RETURNS TABLE(names text[], is_detached boolean, is_accepted boolean, held text[], is_sending boolean)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
BEGIN
    RETURN QUERY
    SELECT e.names, e.is_detached, webhook_accepts_environment(name), coalesce(w.held, '{}'),
           -- A fresh copy also has the heartbeats of the original's workers.
           (w.has_accepted AND e.instance = fencepost_instance()) IS TRUE
      FROM webhook_environment e
     CROSS JOIN LATERAL (
           SELECT array_agg(DISTINCT w.environment) FILTER (WHERE w.environment IS NOT NULL AND w.environment <> ALL (e.names)) AS held,
                  bool_or(w.environment IS NULL OR w.environment = ANY (e.names)) AS has_accepted
             FROM webhook_workers w
            WHERE w.state <> 'stopped' AND w.beat_at > fencepost_now() - silence) w;
END $$;
REVOKE ALL ON FUNCTION webhook_read_environment(name text, silence interval) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_read_environment(name text, silence interval) TO fencepost_dashboard;
GRANT ALL ON FUNCTION webhook_read_environment(name text, silence interval) TO fencepost_tenant;
