-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Events that wait for fan-out, with or without a tenant. The payload is here only if it came in clear.
CREATE TABLE webhook_tenant_outbox (
    id bigint NOT NULL,
    event_id uuid NOT NULL,
    tenant text COLLATE pg_catalog."C",
    payload bytea,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
)
WITH (autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_threshold='2000', toast_tuple_target='4064');
ALTER TABLE ONLY webhook_tenant_outbox ALTER COLUMN payload SET STORAGE MAIN;
ALTER TABLE ONLY webhook_tenant_outbox
    ADD CONSTRAINT webhook_tenant_outbox_event_id_key UNIQUE (event_id);
ALTER TABLE ONLY webhook_tenant_outbox
    ADD CONSTRAINT webhook_tenant_outbox_pkey PRIMARY KEY (id);
CREATE INDEX webhook_tenant_outbox_others ON webhook_tenant_outbox USING btree (tenant, id) WHERE (tenant IS NULL);
CREATE INDEX webhook_tenant_outbox_turns ON webhook_tenant_outbox USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_tenant_outbox FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_outbox_id_seq');
ALTER TABLE webhook_tenant_outbox ENABLE REPLICA TRIGGER webhook_sequence;
CREATE CONSTRAINT TRIGGER webhook_tenant_outbox_doorbell AFTER INSERT ON webhook_tenant_outbox DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (webhook_is_worker_asleep()) EXECUTE FUNCTION webhook_ring();
CREATE TRIGGER webhook_tenant_outbox_erasures AFTER DELETE ON webhook_tenant_outbox REFERENCING OLD TABLE AS gone FOR EACH STATEMENT EXECUTE FUNCTION webhook_queue_erasures();

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_tenant_outbox AS
 SELECT id,
    event_id,
    tenant,
        CASE
            WHEN (NOT webhook_is_withheld(event_id)) THEN payload
            ELSE NULL::bytea
        END AS payload,
    created_at
   FROM webhook_tenant_outbox r
  WHERE ((tenant = fencepost_tenant()) AND ( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id)));
ALTER TABLE ONLY @views@.webhook_tenant_outbox ALTER COLUMN tenant SET DEFAULT fencepost_tenant();


-- Numbers the outbox, which keeps the order of publishing.
ALTER TABLE webhook_tenant_outbox ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME webhook_outbox_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);


-- Until when, in Unix time, a worker sleeps. A sequence, because older snapshots must see it too.
CREATE UNLOGGED SEQUENCE webhook_asleep_until
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;


-- Whether that time is still to come.
CREATE FUNCTION webhook_is_worker_asleep() RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    RETURN pg_sequence_last_value('@schema@.webhook_asleep_until')::float8 > date_part('epoch', @schema@.fencepost_now());
END $$;


-- The last transaction that did not notify because another one did.
CREATE UNLOGGED SEQUENCE webhook_silent_commits
    START WITH 0
    INCREMENT BY 1
    MINVALUE 0
    NO MAXVALUE
    CACHE 1;


-- Wakes sleeping workers when an event or an edit commits. A NOTIFY locks the server until the flush, so only one at a time does.
CREATE FUNCTION webhook_ring() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    bell CONSTANT oid := 'webhook_tenant_outbox'::regclass;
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


-- Locks buckets of tenants without waiting. Pass them in ascending order, so that of two rivals one wins.
CREATE FUNCTION webhook_lock_buckets(buckets bigint[]) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
DECLARE
    bucket integer;
BEGIN
    FOREACH bucket IN ARRAY buckets LOOP
        -- The outbox's lock 0 is that of webhook_ring.
        IF NOT pg_try_advisory_xact_lock('webhook_tenant_outbox'::regclass::oid::integer, bucket + 1) THEN
            RETURN false;
        END IF;
    END LOOP;
    RETURN true;
END $$;


-- Replaces events' outbox rows with their payloads, deliveries and first trail rows, and leases what nothing holds back.
-- Writes nothing if the events are 'taken' by another worker or 'locked' by another transaction, or their deliveries 'too_many'.
CREATE FUNCTION webhook_fan_out(worker text, buckets bigint[], event_ids uuid[], positions bigint[], key_ids text[], payloads bytea[], macs bytea[], hash_key uuid, changed_refs uuid[], sealed_refs bytea[], missed_refs uuid[], hashed_ids uuid[], hashes uuid[], checked uuid[], filtered_events uuid[], filtered_subscriptions uuid[], conditions text[], max_deliveries bigint, lease interval, slots bigint, room bigint, subscriptions uuid[], rooms bigint[], tenant_room bigint, tenants text[], tenant_rooms bigint[]) RETURNS TABLE(outcome text, deliveries bigint, made_at timestamp with time zone, id uuid, place integer, subscription_id uuid, max_attempts integer, tenant text, endpoint_version text)
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET lock_timeout TO '100ms'
    AS $$
#variable_conflict use_column
DECLARE
    outbox_rows tid[];   -- their locks keep these true
    lease_detail CONSTANT jsonb := jsonb_build_object('lease_seconds', extract(epoch FROM lease), 'waited_for', 'worker');
    held_types text[];
    may_defer boolean;
    discarded uuid[];
    keys text[];   -- by the events' places
    key_tenants text[];
BEGIN
    deliveries := 0;
    -- Whoever turns on "ordered" or starts a discard takes the first lock exclusively, and so waits for every fan-out.
    IF NOT (pg_try_advisory_xact_lock_shared(hashtextextended('webhook_fan_out', 0)) AND webhook_lock_buckets(buckets)) THEN
        outcome := 'taken';
        RETURN NEXT;
        RETURN;
    END IF;
    -- The id must match too, because positions repeat after a restore or a failover.
    SELECT coalesce(array_agg(o.ctid), '{}') INTO outbox_rows
      FROM (SELECT unnest(positions), unnest(event_ids)) AS i(id, event_id)
     CROSS JOIN LATERAL (SELECT o.ctid FROM webhook_tenant_outbox o
                          WHERE o.id = i.id AND o.event_id = i.event_id FOR UPDATE SKIP LOCKED) o;
    IF cardinality(outbox_rows) < cardinality(positions) THEN
        outcome := CASE WHEN (SELECT count(*) FROM webhook_tenant_outbox o WHERE o.event_id = ANY (event_ids)) < cardinality(event_ids)
                        THEN 'taken' ELSE 'locked' END;
        RETURN NEXT;
        RETURN;
    END IF;

    held_types := webhook_held_types();
    may_defer := held_types <> '{}' OR EXISTS (SELECT FROM webhook_incidents i WHERE i.closed_at IS NULL AND i.down_since IS NOT NULL);
    IF EXISTS (SELECT FROM webhook_discard_rules r WHERE r.state IN ('RUNNING', 'DONE', 'FAILED')) THEN
        discarded := (SELECT array_agg(DISTINCT e.event_id) FROM webhook_discarded_events e WHERE e.event_id = ANY (event_ids));
        IF discarded IS NOT NULL THEN
            -- One at a time updates the rules' counts. A wait for that could time out, and set an event aside.
            IF NOT pg_try_advisory_xact_lock('webhook_discard_rules'::regclass::oid::integer, 0) THEN
                outcome := 'taken';
                RETURN NEXT;
                RETURN;
            END IF;
            slots := 0;
        END IF;
    END IF;
    made_at := fencepost_now();
    RETURN QUERY
    WITH
    matched AS MATERIALIZED (
        SELECT fencepost_uuid7(made_at) AS id, r.place, r.event_type, r.node, r.received_at, r.subscription_id, r.tenant, r.max_attempts, r.ordered,
               CASE WHEN may_defer THEN webhook_reason_to_defer(r.subscription_id, r.event_type, held_types) END AS deferred_for
          FROM webhook_recipients(event_ids) r
         WHERE r.filter IS NULL
            OR (event_ids[r.place], r.subscription_id) NOT IN (SELECT unnest(filtered_events), unnest(filtered_subscriptions))
         LIMIT max_deliveries + 1
    ),
    fitting AS MATERIALIZED (
        SELECT count(*) - count(deferred_for) AS deliveries FROM matched HAVING (count(*) > max_deliveries) IS NOT TRUE
    ),
    -- Pauses, limits across workers, order and backlogs are left to the claim.
    free AS (
        SELECT f.id, f.n, m.tenant, s.version, row_number() OVER (PARTITION BY m.tenant ORDER BY f.n) AS of_tenant
          FROM (SELECT subscription_id, tenant, array_agg(id ORDER BY place) AS ids FROM matched
                 WHERE slots > 0 AND deferred_for IS NULL GROUP BY 1, 2 OFFSET 0) m
         CROSS JOIN LATERAL (
               -- The version changes with every write to the subscription or its secrets, and when a secret expires.
               SELECT concat(s.xmin, ARRAY(SELECT k.xmin FROM webhook_signing_secrets k
                                            WHERE k.subscription_id = s.id AND (k.expires_at IS NULL OR k.expires_at > made_at))) AS version,
                      s.state = 'active' AND NOT s.ordered AND s.max_in_flight IS NULL AND s.rate_limit_per_second IS NULL
                      AND s.customer_max_in_flight IS NULL AND s.customer_rate_limit_per_second IS NULL AS is_open
                 FROM webhook_subscriptions s WHERE s.id = m.subscription_id OFFSET 0) s
         CROSS JOIN unnest(m.ids[:coalesce(rooms[array_position(subscriptions, m.subscription_id)], room)]) WITH ORDINALITY AS f(id, n)
         WHERE s.is_open
           AND (SELECT num_nonnulls(t.paused_reason, t.max_in_flight, t.rate_limit_per_second, t.removed_at) = 0
                  FROM webhook_tenants t WHERE t.id = m.tenant) IS NOT FALSE
           AND (SELECT d.next_attempt_at > made_at FROM webhook_deliveries d
                 WHERE d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL AND d.subscription_id = m.subscription_id AND d.lane = 0
                 ORDER BY d.next_attempt_at LIMIT 1) IS NOT FALSE
    ),
    picked AS MATERIALIZED (
        SELECT f.id, f.version, (SELECT fencepost_now()) AS leased_at FROM free f
         WHERE f.tenant IS NULL OR f.of_tenant <= coalesce(tenant_rooms[array_position(tenants, f.tenant)], tenant_room)
         ORDER BY CASE WHEN f.tenant IS NULL THEN f.n ELSE f.of_tenant END
         LIMIT slots
    ),
    -- Only a hash or a merge can make a full join, so a large batch never compares each row with every other.
    decided AS MATERIALIZED (
        SELECT m.*, p.version, p.leased_at, CASE WHEN m.deferred_for IS NOT NULL THEN made_at END AS deferred_from,
               made_at + fencepost_deferral_limit(m.deferred_for) AS deferred_until
          FROM matched m FULL JOIN picked p ON p.id = m.id WHERE EXISTS (SELECT FROM fitting)
    ),
    made AS (
        INSERT INTO webhook_deliveries
               (id, event_id, subscription_id, event_type, current_state, seq, fencing_token, worker_id, lease_expires_at,
                max_attempts, next_attempt_at, position, is_ordered, tenant, created_at, updated_at,
                deferred_for, deferred_from, deferred_until, first_due_at)
        SELECT m.id, event_ids[m.place], m.subscription_id, m.event_type, CASE WHEN m.leased_at IS NULL THEN 'ENCRYPTED' ELSE 'LEASED' END,
               2 + num_nonnulls(m.leased_at), num_nonnulls(m.leased_at), CASE WHEN m.leased_at IS NOT NULL THEN worker END,
               m.leased_at + lease, m.max_attempts, coalesce(m.deferred_until, made_at), positions[m.place], m.ordered, m.tenant,
               made_at, coalesce(m.leased_at, made_at), m.deferred_for, m.deferred_from, m.deferred_until, m.deferred_from
          FROM decided m
    ),
    trail AS (
        INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, worker_id, fencing_token, detail, created_at)
        SELECT m.id, r.*
          FROM decided m
         CROSS JOIN LATERAL (
               SELECT 1, 'RECEIVED', m.node, 0, jsonb_build_object('node', m.node), m.received_at
               UNION ALL
               SELECT 2, 'ENCRYPTED', worker, 0,
                      jsonb_build_object('key_id', key_ids[m.place],
                                         'sealed_by', CASE WHEN payloads[m.place] IS NOT NULL THEN 'fan-out'
                                                           WHEN starts_with(m.node, 'outbox of ') THEN 'relay' ELSE 'producer' END), made_at
               UNION ALL
               SELECT 3, 'LEASED', worker, 1, lease_detail, m.leased_at
                WHERE m.leased_at IS NOT NULL) r
    )
    -- A row for each lease, or else one for the count of the deliveries that are due.
    SELECT 'done', c.deliveries, made_at, m.id, m.place, m.subscription_id, m.max_attempts, m.tenant, m.version
      FROM fitting c
      LEFT JOIN decided m ON m.leased_at IS NOT NULL;
    IF NOT FOUND THEN
        outcome := 'too_many';
        RETURN NEXT;
        RETURN;
    END IF;

    IF discarded IS NOT NULL THEN
        PERFORM webhook_apply_discard_rules(discarded);
    END IF;
    DELETE FROM webhook_tenant_outbox o WHERE o.ctid = ANY (outbox_rows);

    IF num_nonnulls(VARIADIC payloads) > 0 THEN
        INSERT INTO webhook_payloads (event_id, key_id, sealed)
        SELECT * FROM (SELECT unnest(event_ids), unnest(key_ids), unnest(payloads)) AS i(id, key_id, sealed)
         WHERE i.sealed IS NOT NULL;
    END IF;
    IF num_nonnulls(VARIADIC macs) > 0 THEN
        SELECT array_agg(CASE WHEN i.mac IS NOT NULL THEN e.idempotency_key END), array_agg(coalesce(e.tenant, ''))
          INTO keys, key_tenants
          FROM (SELECT unnest(event_ids), unnest(macs)) AS i(id, mac)
          LEFT JOIN LATERAL (SELECT e.tenant, e.idempotency_key FROM webhook_events e WHERE e.id = i.id OFFSET 0) e ON true;
    END IF;
    -- The MAC lets a later publish detect a different payload under the same idempotency key. With a join on the key or
    -- a plain condition on the tenant, a plan that was made for an empty table could read all keys, or all of a tenant's.
    IF num_nonnulls(VARIADIC keys) > 0 THEN
        UPDATE webhook_idempotency_keys k SET mac = i.mac
          FROM (SELECT unnest(event_ids), unnest(macs), unnest(keys), unnest(key_tenants)) AS i(id, mac, key, tenant)
         CROSS JOIN LATERAL (SELECT t.ctid, t.event_id FROM webhook_idempotency_keys t
                              WHERE (t.key, t.tenant) >= (i.key, i.tenant) ORDER BY t.key, t.tenant LIMIT 1) t
         WHERE i.key IS NOT NULL AND t.event_id = i.id AND k.ctid = t.ctid AND k.mac IS NULL;
    END IF;
    IF hash_key IS NOT NULL THEN
        PERFORM webhook_index_references(hash_key, changed_refs, sealed_refs, missed_refs, hashed_ids, hashes);
    END IF;
    IF cardinality(checked) > 0 THEN
        INSERT INTO webhook_unchecked_events (event_id) SELECT unnest(checked) ON CONFLICT DO NOTHING;
    END IF;
    IF cardinality(conditions) > 0 THEN
        INSERT INTO webhook_filtered (event_id, subscription_id, condition)
        SELECT * FROM unnest(filtered_events, filtered_subscriptions, conditions);
    END IF;
END $$;


-- Returns the subscriptions that get each event, by the event types that they had when it was published.
CREATE FUNCTION webhook_recipients(event_ids uuid[]) RETURNS TABLE(place integer, event_type text, node text, received_at timestamp with time zone, subscription_id uuid, tenant text, max_attempts integer, ordered boolean, filter text)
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


-- Returns the subscriptions to an event type that belong to no single tenant.
CREATE FUNCTION webhook_shared_subscribers(types_with_tenant text[], types_without_tenant text[]) RETURNS TABLE(event_type text, has_tenant boolean, id uuid, created_at timestamp with time zone, max_attempts integer, ordered boolean, tenant text, tenant_since timestamp with time zone, filter text, types_since timestamp with time zone)
    LANGUAGE plpgsql STABLE ROWS 10
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_bitmapscan TO 'on'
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


-- Whether a subscription's patterns match an event type. Only patterns with their prefix match 'fencepost.' and 'fencepost.app.'.
CREATE FUNCTION fencepost_takes_type(patterns text[], event_type text) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE COST 10 PARALLEL SAFE
    AS $$
BEGIN
    IF event_type LIKE 'fencepost.%' THEN
        RETURN EXISTS (
            SELECT FROM unnest(patterns) AS p(pattern)
             WHERE event_type LIKE p.pattern
               AND p.pattern LIKE CASE WHEN event_type LIKE 'fencepost.app.%' THEN 'fencepost.app.%' ELSE 'fencepost.%' END);
    END IF;
    RETURN event_type LIKE ANY (patterns);
END $$;


-- Whether any of a subscription's patterns has a wildcard. The others are matched through an index.
CREATE FUNCTION fencepost_has_wildcard(patterns text[]) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL RESTRICTED
    AS $$ SELECT EXISTS (SELECT FROM unnest(patterns) AS p(pattern) WHERE strpos(p.pattern, '%') > 0) $$;


-- Whether a subscription's former event types matched an event at the time it was published.
CREATE FUNCTION fencepost_took_type(former_types jsonb, moment timestamp with time zone, event_type text) RETURNS boolean
    LANGUAGE plpgsql STABLE COST 10 PARALLEL SAFE
    AS $$
BEGIN
    RETURN fencepost_takes_type(
        ARRAY(SELECT jsonb_array_elements_text((
                  SELECT f.was -> 'patterns' FROM jsonb_array_elements(former_types) WITH ORDINALITY AS f(was, place)
                   WHERE (f.was -> 'until')::numeric > extract(epoch FROM moment) ORDER BY f.place LIMIT 1))),
        event_type);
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

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_filtered AS
 SELECT event_id,
    subscription_id,
    condition
   FROM webhook_filtered r
  WHERE (( SELECT true
           FROM @views@.webhook_events e
          WHERE (e.id = r.event_id)) AND ( SELECT true
           FROM @views@.webhook_subscriptions s
          WHERE (s.id = r.subscription_id)));
