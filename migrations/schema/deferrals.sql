-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- The endpoints that are down, and get probes instead of every attempt.
CREATE VIEW webhook_down_endpoints AS
 SELECT subscription_id,
    id AS incident_id,
    down_since,
    probed_at
   FROM webhook_incidents i
  WHERE ((closed_at IS NULL) AND (down_since >= COALESCE(resumed_at, '-infinity'::timestamp with time zone)) AND
        CASE
            WHEN (down_since = rests_since) THEN (rests_until > fencepost_now())
            ELSE (down_since >= COALESCE(last_success_at, '-infinity'::timestamp with time zone))
        END AND ( SELECT ((s.retry_preset = 'three-days'::text) AND (s.ordered IS FALSE) AND (s.state = 'active'::text) AND (s.removed_at IS NULL) AND ((s.resumed_at > i.down_since) IS NOT TRUE) AND (( SELECT n.paused_reason
                   FROM webhook_tenants n
                  WHERE (n.id = s.tenant)) IS NULL))
           FROM webhook_subscriptions s
          WHERE (s.id = i.subscription_id)));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_down_endpoints AS
 SELECT subscription_id,
    incident_id,
    down_since,
    probed_at
   FROM webhook_down_endpoints e
  WHERE ( SELECT true
           FROM @views@.webhook_incidents i
          WHERE (i.id = e.incident_id));


-- Each time that somebody put event types on hold; '*' stands for all.
CREATE TABLE webhook_sending_holds (
    id uuid DEFAULT fencepost_uuid7(fencepost_now()) NOT NULL,
    event_types text[] NOT NULL,
    reason text NOT NULL,
    started_by text NOT NULL,
    started_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    released_by text,
    released_at timestamp with time zone
);
ALTER TABLE ONLY webhook_sending_holds
    ADD CONSTRAINT webhook_sending_holds_pkey PRIMARY KEY (id);
CREATE INDEX webhook_sending_holds_standing ON webhook_sending_holds USING btree (id) WHERE (released_at IS NULL);


-- Whether holds with these patterns cover an event type. Alerts, notices and tests are never on hold.
CREATE FUNCTION fencepost_is_held(event_type text, patterns text[]) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT event_type LIKE ANY (patterns) AND event_type NOT LIKE 'fencepost.%' $$;


-- Returns the patterns of the holds that stand, and of the discards of unsent events that are running.
CREATE FUNCTION webhook_held_types() RETURNS text[]
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    RETURN ARRAY(SELECT unnest(fencepost_patterns(h.event_types)) FROM webhook_sending_holds h WHERE h.released_at IS NULL
                 UNION ALL
                 SELECT unnest(r.patterns) FROM webhook_discard_rules r WHERE r.state = 'RUNNING');
END $$;


-- The same from a new snapshot, under a lock that whoever starts a hold waits for.
CREATE FUNCTION webhook_lock_held_types() RETURNS text[]
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM pg_advisory_xact_lock_shared('webhook_sending_holds'::regclass::oid::integer, 0);
    RETURN webhook_held_types();
END $$;


-- Returns what a delivery has to wait for, if anything.
CREATE FUNCTION webhook_reason_to_defer(subscription uuid, event_type text, held_types text[]) RETURNS text
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    IF fencepost_is_held(event_type, held_types) THEN
        RETURN 'hold';
    END IF;
    RETURN (SELECT 'endpoint' FROM webhook_down_endpoints e WHERE e.subscription_id = subscription AND NOT fencepost_is_test(event_type));
END $$;


-- Returns how far a deferral moves a due time: to the end of the three days, or out of reach.
CREATE FUNCTION fencepost_deferral_limit(reason text) RETURNS interval
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT CASE reason WHEN 'endpoint' THEN interval '72 hours' WHEN 'hold' THEN interval '24000 hours' END $$;
