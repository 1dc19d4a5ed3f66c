-- Written by `make docs`, for reading. To change the schema, add a migration.

-- Events that wait for fan-out, from batches without tenants, references or addressees. The payload is here only if it came in clear.
CREATE TABLE webhook_outbox (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    payload bytea,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='2000');
ALTER TABLE ONLY webhook_outbox ALTER COLUMN payload SET STORAGE EXTERNAL;
ALTER TABLE ONLY webhook_outbox
    ADD CONSTRAINT webhook_outbox_event_id_key UNIQUE (event_id);
ALTER TABLE ONLY webhook_outbox
    ADD CONSTRAINT webhook_outbox_pkey PRIMARY KEY (id);
CREATE CONSTRAINT TRIGGER webhook_outbox_doorbell AFTER INSERT ON webhook_outbox DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (((pg_sequence_last_value('webhook_asleep_until'::regclass))::double precision > date_part('epoch'::text, fencepost_now()))) EXECUTE FUNCTION webhook_ring();
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_outbox FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_outbox ENABLE REPLICA TRIGGER webhook_sequence;
GRANT SELECT,DELETE ON TABLE webhook_outbox TO fencepost_worker;
GRANT SELECT ON TABLE webhook_outbox TO fencepost_dashboard;
GRANT UPDATE (payload)
    ON TABLE webhook_outbox TO fencepost_worker;


-- All other events that wait for fan-out, which takes tenants in turn.
CREATE TABLE webhook_tenant_outbox (
    id bigint DEFAULT nextval('webhook_outbox_id_seq'::regclass) NOT NULL,
    event_id uuid NOT NULL,
    tenant text COLLATE pg_catalog."C",
    payload bytea,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='2000');
ALTER TABLE ONLY webhook_tenant_outbox ALTER COLUMN payload SET STORAGE EXTERNAL;
ALTER TABLE ONLY webhook_tenant_outbox
    ADD CONSTRAINT webhook_tenant_outbox_event_id_key UNIQUE (event_id);
ALTER TABLE ONLY webhook_tenant_outbox
    ADD CONSTRAINT webhook_tenant_outbox_pkey PRIMARY KEY (id);
CREATE INDEX webhook_tenant_outbox_others ON webhook_tenant_outbox USING btree (tenant, id) WHERE (tenant IS NULL);
CREATE INDEX webhook_tenant_outbox_turns ON webhook_tenant_outbox USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_tenant_outbox FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_tenant_outbox ENABLE REPLICA TRIGGER webhook_sequence;
CREATE CONSTRAINT TRIGGER webhook_tenant_outbox_doorbell AFTER INSERT ON webhook_tenant_outbox DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (((pg_sequence_last_value('webhook_asleep_until'::regclass))::double precision > date_part('epoch'::text, fencepost_now()))) EXECUTE FUNCTION webhook_ring();
CREATE TRIGGER webhook_tenant_outbox_erasures AFTER DELETE ON webhook_tenant_outbox REFERENCING OLD TABLE AS gone FOR EACH STATEMENT EXECUTE FUNCTION webhook_queue_erasures();
GRANT SELECT,DELETE ON TABLE webhook_tenant_outbox TO fencepost_worker;
GRANT SELECT ON TABLE webhook_tenant_outbox TO fencepost_dashboard;
GRANT UPDATE (payload)
    ON TABLE webhook_tenant_outbox TO fencepost_worker;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_tenant_outbox AS
 SELECT id,
    event_id,
    tenant,
    payload,
    created_at
   FROM webhook_tenant_outbox r
  WHERE ((tenant = fencepost_tenant()) AND ( SELECT true
           FROM public_fencepost_tenant.webhook_events e
          WHERE (e.id = r.event_id)));
ALTER TABLE ONLY public_fencepost_tenant.webhook_tenant_outbox ALTER COLUMN tenant SET DEFAULT fencepost_tenant();
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_tenant_outbox TO fencepost_tenant;


-- Numbers both outboxes, which keeps the order of publishing.
ALTER TABLE webhook_outbox ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME webhook_outbox_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


-- Both outboxes.
CREATE VIEW webhook_outboxes AS
 SELECT webhook_outbox.id,
    webhook_outbox.event_id,
    (NULL::text COLLATE "C") AS tenant,
    webhook_outbox.payload,
    webhook_outbox.created_at
   FROM webhook_outbox
UNION ALL
 SELECT webhook_tenant_outbox.id,
    webhook_tenant_outbox.event_id,
    webhook_tenant_outbox.tenant,
    webhook_tenant_outbox.payload,
    webhook_tenant_outbox.created_at
   FROM webhook_tenant_outbox;
GRANT SELECT ON TABLE webhook_outboxes TO fencepost_worker;
GRANT SELECT ON TABLE webhook_outboxes TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_outboxes AS
 SELECT id,
    event_id,
    tenant,
    payload,
    created_at
   FROM webhook_outboxes r
  WHERE ((tenant = fencepost_tenant()) AND ( SELECT true
           FROM public_fencepost_tenant.webhook_events e
          WHERE (e.id = r.event_id)));
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_outboxes TO fencepost_tenant;


-- Until when, in Unix time, a worker sleeps. A sequence, because older snapshots must see it too.
CREATE UNLOGGED SEQUENCE webhook_asleep_until
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;
GRANT SELECT,UPDATE ON SEQUENCE webhook_asleep_until TO fencepost_worker;


-- The last transaction that did not notify because another one did.
CREATE UNLOGGED SEQUENCE webhook_silent_commits
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;
GRANT SELECT ON SEQUENCE webhook_silent_commits TO fencepost_worker;


-- Wakes sleeping workers when an event or an edit commits. A NOTIFY locks the server until the flush, so only one at a time does.
CREATE FUNCTION webhook_ring() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'public', 'pg_temp'
    AS $$
DECLARE
    bell CONSTANT oid := 'webhook_outbox'::regclass;
BEGIN
    IF coalesce(pg_sequence_last_value('webhook_asleep_until'), 0) <= date_part('epoch', fencepost_now()) THEN
        RETURN NULL;
    ELSIF right(current_query(), 250) COLLATE "C" ILIKE '%PREPARE TRANSACTION %' THEN   -- which refuses NOTIFY
        RETURN NULL;
    END IF;
    IF NOT pg_try_advisory_xact_lock(bell::integer, 0) THEN
        -- The worker that the lock's holder wakes will see this, and poll until we have committed.
        PERFORM setval('webhook_silent_commits', pg_current_xact_id()::text::bigint);
        -- Try again, because the holder may have woken it before that.
        IF NOT pg_try_advisory_xact_lock(bell::integer, 0) THEN
            RETURN NULL;
        END IF;
    END IF;
    PERFORM pg_notify('webhook_outbox_' || bell, '');
    RETURN NULL;
END $$;
REVOKE ALL ON FUNCTION webhook_ring() FROM PUBLIC;


-- Fans out the waiting events and leases their deliveries in one round trip.
-- Writes nothing if the result is 'locked' or 'declined'; the worker's general fan-out then takes them.
CREATE FUNCTION webhook_fan_out_and_lease(worker text, lease interval, most_events bigint, most_deliveries bigint, slots bigint, room bigint, subscriptions uuid[], rooms bigint[], tenant_room bigint, tenants text[], tenant_rooms bigint[]) RETURNS TABLE(outcome text, events integer, newest bigint, deliveries bigint, made_at timestamp with time zone, id uuid, fencing_token bigint, event_id uuid, event_type text, subscription_id uuid, max_attempts integer, tenant text, endpoint_version text, content_type text, traceparent text, sealed bytea)
    LANGUAGE plpgsql
    SET search_path TO 'public', 'pg_temp'
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET enable_bitmapscan TO 'on'
    SET jit TO 'off'
    SET lock_timeout TO '100ms'
    AS $$
#variable_conflict use_column
DECLARE
    positions bigint[];
    event_ids uuid[];
    event_types text[];
    event_tenants text[];
    received timestamptz[];
    are_plain boolean;
    are_fitting boolean;
    leased uuid[];
    moved bigint;
BEGIN
    events := 0;
    deliveries := 0;
    IF NOT pg_try_advisory_xact_lock(hashtextextended('webhook_fan_out', 0)) THEN
        outcome := 'locked';
        RETURN NEXT;
        RETURN;
    END IF;

    SELECT count(*), max(o.id), array_agg(o.id), array_agg(o.event_id), array_agg(o.created_at),
           array_agg(e.event_type), array_agg(e.tenant),
           -- The result carries the payloads, all at once.
           (count(*) = 1 OR sum(e.payload_bytes) <= 4194304) AND
           bool_and(o.is_plain
                    AND (SELECT true FROM webhook_refused_rows r WHERE r.step = 'fan-out' AND r.id = o.event_id) IS NULL
                    AND (SELECT t.validation = 'off' FROM webhook_event_types t WHERE t.name = e.event_type) IS NOT FALSE)
      INTO events, newest, positions, event_ids, received, event_types, event_tenants, are_plain
      FROM (SELECT * FROM (SELECT o.id, o.event_id, o.created_at, o.payload IS NULL AS is_plain
                             FROM webhook_outbox o ORDER BY o.id LIMIT most_events FOR UPDATE SKIP LOCKED) o
            UNION ALL
            SELECT * FROM (SELECT o.id, o.event_id, o.created_at,
                                  o.payload IS NULL AND (SELECT true FROM webhook_references r WHERE r.event_id = o.event_id) IS NULL
                             FROM webhook_tenant_outbox o ORDER BY o.id LIMIT most_events FOR UPDATE SKIP LOCKED) o) o
     CROSS JOIN LATERAL (SELECT e.event_type, e.tenant, e.payload_bytes FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e;
    outcome := CASE WHEN events >= most_events OR NOT are_plain THEN 'declined' ELSE 'done' END;
    IF EXISTS (SELECT FROM webhook_nodes) THEN
        IF webhook_held_tenants() <> '{}' OR webhook_held_subscriptions() <> '{}' THEN
            outcome := 'declined';
        END IF;
    END IF;
    IF events = 0 OR outcome = 'declined' THEN
        RETURN NEXT;
        RETURN;
    END IF;

    made_at := fencepost_now();
    -- "matches" and the recipients are those of store/fanout.sql. A test keeps them equal.
    WITH
    kinds AS MATERIALIZED (
        SELECT k.event_type, replace(k.event_type, '_', '\_') AS pattern, k.event_type LIKE 'fencepost.%' AS is_ours,
               bool_or(k.tenant IS NULL) AS lacks_tenant
          FROM unnest((SELECT event_types::text[]), (SELECT event_tenants::text[])) AS k(event_type, tenant)
         GROUP BY k.event_type
    ),
    without_tenant AS MATERIALIZED (
        SELECT k.event_type, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
               s.filter IS NOT NULL AS has_filter
          FROM kinds k
         CROSS JOIN LATERAL (
               SELECT s.* FROM webhook_subscriptions s
                WHERE s.removed_at IS NULL AND s.event_type_patterns @> ARRAY[k.pattern]) s
         WHERE k.lacks_tenant
        UNION
        SELECT k.event_type, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
               s.filter IS NOT NULL AS has_filter
          FROM webhook_subscriptions s
          JOIN kinds k
            ON CASE WHEN k.is_ours THEN EXISTS (
                         SELECT FROM unnest(s.event_type_patterns) AS p(pattern)
                          WHERE p.pattern LIKE 'fencepost.%' AND k.event_type LIKE p.pattern)
                    ELSE k.event_type LIKE ANY (s.event_type_patterns) END
         WHERE k.lacks_tenant AND s.removed_at IS NULL AND fencepost_has_wildcard(s.event_type_patterns)
    ),
    with_tenant AS MATERIALIZED (
        SELECT k.event_type, s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
               s.filter IS NOT NULL AS has_filter
          FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
                       s.filter, s.removed_at, s.event_type_patterns, s.tenant_patterns, s.former_types
                  FROM webhook_subscriptions s WHERE s.tenant BETWEEN '*' AND '*' OFFSET 0) s
          JOIN kinds k
            ON CASE WHEN k.is_ours THEN EXISTS (
                         SELECT FROM unnest(s.event_type_patterns) AS p(pattern)
                          WHERE p.pattern LIKE 'fencepost.%' AND k.event_type LIKE p.pattern)
                    ELSE k.event_type LIKE ANY (s.event_type_patterns) END
         WHERE s.removed_at IS NULL
    ),
    matched AS MATERIALIZED (
        SELECT fencepost_uuid7(made_at) AS id, o.*, e.event_type, e.node, s.id AS subscription_id, s.max_attempts, s.ordered,
               s.tenant, s.has_filter, (SELECT p.key_id FROM webhook_payloads p WHERE p.event_id = e.id) AS key_id
          FROM unnest(positions, event_ids, received) AS o(position, event_id, received_at)
         CROSS JOIN LATERAL (SELECT e.id, e.event_type, e.node, e.tenant, e.only_subscription_id, e.created_at
                               FROM webhook_events e WHERE e.id = o.event_id OFFSET 0) e
         CROSS JOIN LATERAL (
               SELECT s.id, s.max_attempts, s.ordered, nullif(s.tenant, '*') AS tenant, s.has_filter
                 FROM (SELECT m.id, m.created_at, m.max_attempts, m.ordered, m.tenant, m.tenant_since, m.has_filter
                         FROM (SELECT * FROM without_tenant WHERE e.tenant IS NULL UNION ALL SELECT * FROM with_tenant WHERE e.tenant IS NOT NULL) m
                        WHERE m.event_type = e.event_type AND e.only_subscription_id IS NULL AND (m.types_since > e.created_at) IS NOT TRUE
                       UNION ALL
                       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter IS NOT NULL AS has_filter
                         -- A closed range, and no condition on the tenant, so that only the index of changed types looks cheap.
                         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
                                      s.filter, s.removed_at, s.event_type_patterns, s.tenant_patterns, s.former_types
                                 FROM webhook_subscriptions s
                                WHERE s.types_since > e.created_at AND s.types_since < 'infinity' AND s.tenant_patterns IS NULL OFFSET 0) s
                        WHERE e.only_subscription_id IS NULL AND s.removed_at IS NULL AND coalesce(s.tenant, '*') = '*'
                          AND fencepost_took_type(s.former_types, e.created_at, e.event_type)
                       UNION ALL
                       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter IS NOT NULL AS has_filter
                         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
                                      s.filter, s.removed_at, s.event_type_patterns, s.tenant_patterns, s.former_types
                                 FROM webhook_subscriptions s WHERE s.tenant BETWEEN e.tenant AND e.tenant OFFSET 0) s
                        WHERE e.tenant IS NOT NULL AND e.only_subscription_id IS NULL
                          AND s.removed_at IS NULL
                          AND CASE WHEN s.types_since > e.created_at THEN fencepost_took_type(s.former_types, e.created_at, e.event_type)
                                   ELSE e.event_type LIKE ANY (s.tenant_patterns) END
                       UNION ALL
                       SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.filter IS NOT NULL AS has_filter
                         FROM (SELECT s.id, s.created_at, s.max_attempts, s.ordered, s.tenant, s.tenant_since, s.types_since,
                                      s.filter, s.removed_at, s.event_type_patterns, s.tenant_patterns, s.former_types
                                 FROM webhook_subscriptions s WHERE s.id = e.only_subscription_id OFFSET 0) s
                        WHERE e.only_subscription_id IS NOT NULL AND s.removed_at IS NULL) s
                WHERE s.created_at <= e.created_at
                  AND (s.tenant IS NOT DISTINCT FROM e.tenant OR s.tenant = '*')
                  AND (e.tenant IS NULL OR s.tenant_since IS NULL OR s.tenant_since <= e.created_at)
                  AND CASE WHEN s.tenant <> '*' AND e.event_type = ANY (ARRAY(
                           SELECT t.name FROM webhook_event_types t WHERE t.internal OR t.feature IS NOT NULL))
                           THEN cardinality(webhook_closed_types(s.tenant, e.event_type)) = 0 ELSE true END) s
         LIMIT most_deliveries + 1
    ),
    verdict AS MATERIALIZED (
        SELECT count(*) AS deliveries, count(*) <= most_deliveries AND NOT coalesce(bool_or(m.has_filter), false) AS fits
          FROM matched m
    ),
    fitting AS MATERIALIZED (SELECT * FROM matched WHERE (SELECT fits FROM verdict)),
    -- Pauses, limits across workers, order and backlogs are left to the claim.
    free AS (
        SELECT f.id, f.n, m.tenant, row_number() OVER (PARTITION BY m.tenant ORDER BY f.n) AS of_tenant
          FROM (SELECT subscription_id, tenant, array_agg(id ORDER BY position) AS ids FROM fitting GROUP BY 1, 2 OFFSET 0) m
         CROSS JOIN unnest(m.ids[:coalesce(rooms[array_position(subscriptions, m.subscription_id)], room)])
               WITH ORDINALITY AS f(id, n)
         WHERE (SELECT s.state = 'active' AND NOT s.ordered AND s.max_in_flight IS NULL AND s.rate_limit_per_second IS NULL
                       AND (s.needs_revision IS NULL OR s.needs_revision <= (SELECT w.revision FROM webhook_workers w WHERE w.worker_id = worker))
                  FROM webhook_subscriptions s WHERE s.id = m.subscription_id)
           AND (SELECT num_nonnulls(t.paused_reason, t.max_in_flight, t.rate_limit_per_second, t.removed_at) = 0
                  FROM webhook_tenants t WHERE t.id = m.tenant) IS NOT FALSE
           AND (SELECT d.next_attempt_at > made_at FROM webhook_deliveries d
                 WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = m.subscription_id AND d.lane = 0
                 ORDER BY d.next_attempt_at LIMIT 1) IS NOT FALSE
    ),
    picked AS MATERIALIZED (
        SELECT f.id FROM free f
         WHERE f.tenant IS NULL OR f.of_tenant <= coalesce(tenant_rooms[array_position(tenants, f.tenant)], tenant_room)
         ORDER BY CASE WHEN f.tenant IS NULL THEN f.n ELSE f.of_tenant END
         LIMIT slots
    ),
    t AS MATERIALIZED (SELECT fencepost_now() AS now),
    made AS (
        INSERT INTO webhook_deliveries
               (id, event_id, subscription_id, event_type, current_state, seq, fencing_token, worker_id, lease_expires_at,
                max_attempts, next_attempt_at, position, is_ordered, tenant, created_at, updated_at)
        SELECT m.id, m.event_id, m.subscription_id, m.event_type, CASE WHEN m.is_leased THEN 'LEASED' ELSE 'ENCRYPTED' END,
               2 + m.is_leased::int, m.is_leased::int, CASE WHEN m.is_leased THEN worker END,
               CASE WHEN m.is_leased THEN m.now + lease END, m.max_attempts, made_at, m.position, m.ordered, m.tenant, made_at,
               CASE WHEN m.is_leased THEN m.now ELSE made_at END
          FROM (SELECT m.*, m.id IN (SELECT p.id FROM picked p) AS is_leased, (SELECT now FROM t) FROM fitting m OFFSET 0) m
    ),
    trail AS (
        INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
        SELECT m.id, 1, 'RECEIVED', m.node, 0, jsonb_build_object('node', m.node), m.received_at FROM fitting m
        UNION ALL
        SELECT m.id, 2, 'ENCRYPTED', worker, 0, jsonb_build_object('key_id', m.key_id, 'sealed_by', 'producer'), made_at
          FROM fitting m
        UNION ALL
        SELECT p.id, 3, 'LEASED', worker, 1,
               jsonb_build_object('lease_seconds', extract(epoch FROM lease), 'waited_for', 'worker'), (SELECT now FROM t)
          FROM picked p
    )
    SELECT v.deliveries, v.fits, ARRAY(SELECT p.id FROM picked p)
      INTO deliveries, are_fitting, leased
      FROM verdict v;

    IF NOT are_fitting THEN
        outcome := 'declined';
    ELSE
        DELETE FROM webhook_outbox o WHERE o.id = ANY (positions);
        GET DIAGNOSTICS moved = ROW_COUNT;
        IF moved < events THEN
            DELETE FROM webhook_tenant_outbox o WHERE o.id = ANY (positions);
        END IF;
    END IF;
    IF cardinality(leased) = 0 THEN
        RETURN NEXT;
        RETURN;
    END IF;

    -- The commit of the attempts makes this one durable before any request. A crash in between undoes the deliveries
    -- along with their leases. They are made again under new ids, so no fencing token is issued twice.
    PERFORM set_config('synchronous_commit', 'off', true);
    RETURN QUERY
    SELECT outcome, events, newest, deliveries, made_at,
           h.id, h.fencing_token, h.event_id, h.event_type, h.subscription_id, h.max_attempts, h.tenant,
           -- Changes with every write to the subscription or its secrets, and when a secret expires.
           concat((SELECT s.xmin FROM webhook_subscriptions s WHERE s.id = h.subscription_id),
                  ARRAY(SELECT k.xmin FROM webhook_signing_secrets k
                         WHERE k.subscription_id = h.subscription_id AND (k.expires_at IS NULL OR k.expires_at > made_at))),
           e.content_type, e.traceparent,
           -- Only an event's first row carries the payload.
           CASE WHEN h.position IS DISTINCT FROM lag(h.position) OVER (ORDER BY h.position)
                THEN (SELECT p.sealed FROM webhook_payloads p WHERE p.event_id = h.event_id) END
      FROM webhook_deliveries h
     CROSS JOIN LATERAL (SELECT e.content_type, e.traceparent FROM webhook_events e WHERE e.id = h.event_id OFFSET 0) e
     WHERE h.id = ANY (leased)
     ORDER BY h.position;
    GET DIAGNOSTICS moved = ROW_COUNT;
    IF moved <> cardinality(leased) THEN
        RAISE EXCEPTION 'a trigger on webhook_deliveries skipped a lease';
    END IF;
END $$;
REVOKE ALL ON FUNCTION webhook_fan_out_and_lease(worker text, lease interval, most_events bigint, most_deliveries bigint, slots bigint, room bigint, subscriptions uuid[], rooms bigint[], tenant_room bigint, tenants text[], tenant_rooms bigint[]) FROM PUBLIC;
GRANT ALL ON FUNCTION webhook_fan_out_and_lease(worker text, lease interval, most_events bigint, most_deliveries bigint, slots bigint, room bigint, subscriptions uuid[], rooms bigint[], tenant_room bigint, tenants text[], tenant_rooms bigint[]) TO fencepost_worker;


-- Whether any of a subscription's patterns has a wildcard. The others are matched through an index.
CREATE FUNCTION fencepost_has_wildcard(patterns text[]) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL RESTRICTED
    AS $$ SELECT EXISTS (SELECT FROM unnest(patterns) AS p(pattern) WHERE strpos(p.pattern, '%') > 0) $$;


-- Whether a subscription's former event types matched an event at the time it was published.
CREATE FUNCTION fencepost_took_type(former_types jsonb, moment timestamp with time zone, event_type text) RETURNS boolean
    LANGUAGE plpgsql STABLE COST 10 PARALLEL SAFE
    AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM jsonb_array_elements_text((
                   SELECT f.was -> 'patterns' FROM jsonb_array_elements(former_types) WITH ORDINALITY AS f(was, place)
                    WHERE (f.was -> 'until')::numeric > extract(epoch FROM moment) ORDER BY f.place LIMIT 1)) AS p(pattern)
         WHERE event_type LIKE p.pattern AND (event_type NOT LIKE 'fencepost.%' OR p.pattern LIKE 'fencepost.%'));
END $$;


-- The subscriptions whose filter left an event out, with the part of the filter that was false.
CREATE TABLE webhook_filtered (
    event_id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    condition text NOT NULL
);
ALTER TABLE ONLY webhook_filtered
    ADD CONSTRAINT webhook_filtered_pkey PRIMARY KEY (event_id, subscription_id);
ALTER TABLE ONLY webhook_filtered
    ADD CONSTRAINT filtered_of_event FOREIGN KEY (event_id) REFERENCES webhook_events(id) ON DELETE CASCADE;
GRANT SELECT,INSERT ON TABLE webhook_filtered TO fencepost_worker;
GRANT SELECT ON TABLE webhook_filtered TO fencepost_dashboard;

-- What a tenant sees of it.
CREATE VIEW public_fencepost_tenant.webhook_filtered AS
 SELECT event_id,
    subscription_id,
    condition
   FROM webhook_filtered r
  WHERE (( SELECT true
           FROM public_fencepost_tenant.webhook_events e
          WHERE (e.id = r.event_id)) AND ( SELECT true
           FROM public_fencepost_tenant.webhook_subscriptions s
          WHERE (s.id = r.subscription_id)));
GRANT SELECT ON TABLE public_fencepost_tenant.webhook_filtered TO fencepost_tenant;
