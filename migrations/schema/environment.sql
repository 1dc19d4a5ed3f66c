-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The values of FENCEPOST_ENVIRONMENT whose workers may send from this database.
--   is_detached   it is a copy that was made safe
--   instance      where a program with one of these names last ran
--   origin        the id in webhook_origin when the database was installed, confirmed or detached
--   database_oid  differs in a database that has this one as its template; NULL until the first name is recorded
CREATE TABLE webhook_environment (
    is_only_row boolean DEFAULT true NOT NULL,
    names text[] DEFAULT '{}'::text[] NOT NULL,
    is_detached boolean DEFAULT false NOT NULL,
    instance text,
    origin uuid,
    database_oid oid,
    CONSTRAINT webhook_environment_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_environment
    ADD CONSTRAINT webhook_environment_pkey PRIMARY KEY (is_only_row);


-- A random id. A dump does not hold it, so every restore draws another. A restart, a failover and pg_upgrade keep it.
-- So does a job that refreshes all materialized views, since only a restore turns off check_function_bodies.
CREATE MATERIALIZED VIEW webhook_origin AS
 SELECT COALESCE(
        CASE
            WHEN (current_setting('check_function_bodies'::text))::boolean THEN webhook_read_origin()
            ELSE NULL::uuid
        END, gen_random_uuid()) AS id
  WITH NO DATA;


-- Returns that id, or NULL until a restore has drawn it.
CREATE FUNCTION webhook_read_origin() RETURNS uuid
    LANGUAGE plpgsql STABLE
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF (SELECT c.relispopulated FROM pg_class c WHERE c.oid = to_regclass('webhook_origin')) THEN
        RETURN (SELECT o.id FROM webhook_origin o);
    END IF;
    RETURN NULL;
END $$;


-- Whether this is a copy that nobody has confirmed or detached.
CREATE FUNCTION webhook_is_restored() RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM webhook_environment e
         WHERE e.is_only_row
           AND ((e.origin = webhook_read_origin()) IS NOT TRUE
                OR e.database_oid <> (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())));
END $$;


-- When this database's oldest transaction began. Its callers need no pg_read_all_stats, which shows every statement of the server.
CREATE FUNCTION webhook_oldest_transaction() RETURNS timestamp with time zone
    LANGUAGE sql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
SELECT min(a.xact_start)
  FROM pg_stat_activity a
 WHERE a.datname = current_database() AND a.pid <> pg_backend_pid() AND a.backend_type = 'client backend'
$$;


-- Differs in any copy of this database, and after a restart.
CREATE FUNCTION fencepost_instance() RETURNS text
    LANGUAGE sql STABLE
    SET search_path TO @schema@, pg_temp
    AS $$
SELECT concat_ws(' ', extract(epoch FROM pg_postmaster_start_time()), current_database(), 'webhook_environment'::regclass::oid)
$$;


-- Accepts a known name and the first one. While it is unnamed, the original also accepts one in place of none.
CREATE FUNCTION webhook_accepts_environment(name text) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path TO @schema@, pg_temp
    AS $$
SELECT name = ANY (e.names)
       OR e.names = '{}'
       OR (e.names = '{""}' AND e.instance = fencepost_instance())
  FROM webhook_environment e
$$;


-- Records a name if it is accepted, and returns the names whose workers may send. A restored database returns none.
CREATE FUNCTION webhook_join_environment(name text) RETURNS text[]
    LANGUAGE sql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
UPDATE webhook_environment e
   SET names = CASE WHEN name = ANY (e.names) THEN e.names ELSE ARRAY[name] END,
       instance = fencepost_instance(),
       database_oid = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())
 WHERE (name <> ALL (e.names) OR e.instance IS DISTINCT FROM fencepost_instance() OR e.database_oid IS NULL)
   AND webhook_accepts_environment(name)
   AND NOT webhook_is_restored();
SELECT CASE WHEN webhook_is_restored() THEN '{}' ELSE e.names END FROM webhook_environment e;
$$;


-- Returns the names, and which running workers hold back.
CREATE FUNCTION webhook_read_environment(name text, silence interval) RETURNS TABLE(names text[], is_detached boolean, is_accepted boolean, held text[], is_sending boolean)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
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
