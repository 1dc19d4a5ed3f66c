-- The functions that asked about nodes, moves or a worker's release, and those that refuse an earlier release.

CREATE OR REPLACE FUNCTION webhook_fan_out(
    worker text, event_ids uuid[], positions bigint[], key_ids text[], payloads bytea[], macs bytea[], hash_key uuid,
    changed_refs uuid[], sealed_refs bytea[], missed_refs uuid[], hashed_ids uuid[], hashes uuid[], checked uuid[],
    filtered_events uuid[], filtered_subscriptions uuid[], conditions text[], max_deliveries bigint, lease interval,
    slots bigint, room bigint, subscriptions uuid[], rooms bigint[], tenant_room bigint, tenants text[],
    tenant_rooms bigint[]) RETURNS TABLE(outcome text, deliveries bigint, made_at timestamptz, id uuid, place integer,
    subscription_id uuid, max_attempts integer, tenant text, endpoint_version text)
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET lock_timeout TO '100ms'
    AS $$
#variable_conflict use_column
DECLARE
    of_tenants bigint;   -- how many of the events are in each outbox
    plain bigint := 0;
    tenant_rows tid[];   -- and where, which their locks keep true
    plain_rows tid[];
    held_types text[];
    may_defer boolean;
    discarded uuid[];
    unmarked uuid[];
    plain_keys text[];   -- by the events' places
    tenant_keys text[];
    key_tenants text[];
BEGIN
    deliveries := 0;
    -- One worker at a time, so that deliveries are created in publishing order.
    IF NOT pg_try_advisory_xact_lock(hashtextextended('webhook_fan_out', 0)) THEN
        outcome := 'taken';
        RETURN NEXT;
        RETURN;
    END IF;
    -- The id must match too, because positions repeat after a restore or a failover.
    SELECT count(*), array_agg(o.ctid) INTO of_tenants, tenant_rows
      FROM (SELECT unnest(positions), unnest(event_ids)) AS i(id, event_id)
     CROSS JOIN LATERAL (SELECT o.ctid FROM webhook_tenant_outbox o
                          WHERE o.id = i.id AND o.event_id = i.event_id FOR UPDATE SKIP LOCKED) o;
    IF of_tenants < cardinality(positions) THEN
        SELECT count(*), array_agg(o.ctid) INTO plain, plain_rows
          FROM (SELECT unnest(positions), unnest(event_ids)) AS i(id, event_id)
         CROSS JOIN LATERAL (SELECT o.ctid FROM webhook_outbox o
                              WHERE o.id = i.id AND o.event_id = i.event_id FOR UPDATE SKIP LOCKED) o;
        IF of_tenants + plain < cardinality(positions) THEN
            outcome := CASE WHEN (SELECT count(*) FROM webhook_outboxes o WHERE o.event_id = ANY (event_ids)) < cardinality(event_ids)
                            THEN 'taken' ELSE 'locked' END;
            RETURN NEXT;
            RETURN;
        END IF;
    END IF;

    held_types := webhook_held_types();
    may_defer := held_types <> '{}' OR EXISTS (SELECT FROM webhook_incidents i WHERE i.closed_at IS NULL AND i.down_since IS NOT NULL);
    IF EXISTS (SELECT FROM webhook_discard_rules r WHERE r.state IN ('RUNNING', 'DONE', 'FAILED')) THEN
        discarded := (SELECT array_agg(DISTINCT e.event_id) FROM webhook_discarded_events e WHERE e.event_id = ANY (event_ids));
        IF discarded IS NOT NULL THEN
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
               SELECT 3, 'LEASED', worker, 1, jsonb_build_object('lease_seconds', extract(epoch FROM lease), 'waited_for', 'worker'),
                      m.leased_at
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
    IF plain > 0 THEN
        DELETE FROM webhook_outbox o WHERE o.ctid = ANY (plain_rows);
    END IF;
    IF of_tenants > 0 THEN
        DELETE FROM webhook_tenant_outbox o WHERE o.ctid = ANY (tenant_rows);
    END IF;

    IF num_nonnulls(VARIADIC payloads) > 0 THEN
        INSERT INTO webhook_payloads (event_id, key_id, sealed)
        SELECT * FROM (SELECT unnest(event_ids), unnest(key_ids), unnest(payloads)) AS i(id, key_id, sealed)
         WHERE i.sealed IS NOT NULL;

        SELECT array_agg(i.id) FILTER (WHERE e.sealed_by IS NULL),
               array_agg(CASE WHEN e.tenant IS NULL AND i.mac IS NOT NULL THEN e.idempotency_key END),
               array_agg(CASE WHEN e.tenant IS NOT NULL AND i.mac IS NOT NULL THEN e.idempotency_key END),
               array_agg(e.tenant)
          INTO unmarked, plain_keys, tenant_keys, key_tenants
          FROM (SELECT unnest(event_ids), unnest(macs)) AS i(id, mac)
          LEFT JOIN LATERAL (SELECT e.sealed_by, e.tenant, e.idempotency_key
                               FROM webhook_events e WHERE e.id = i.id OFFSET 0) e ON true;
    END IF;
    IF unmarked IS NOT NULL THEN
        UPDATE webhook_events e SET sealed_by = 'fan-out' WHERE e.id = ANY (unmarked);
    END IF;
    -- The MAC lets a later publish detect a different payload under the same idempotency key. With a join on the key or
    -- a plain condition on the tenant, a plan that was made for an empty table could read all keys, or all of a tenant's.
    IF num_nonnulls(VARIADIC plain_keys) > 0 THEN
        UPDATE webhook_idempotency_keys k SET mac = i.mac
          FROM (SELECT unnest(event_ids), unnest(macs), unnest(plain_keys)) AS i(id, mac, key)
         CROSS JOIN LATERAL (SELECT t.ctid, t.event_id FROM webhook_idempotency_keys t WHERE t.key = i.key OFFSET 0) t
         WHERE t.event_id = i.id AND k.ctid = t.ctid AND k.mac IS NULL;
    END IF;
    IF num_nonnulls(VARIADIC tenant_keys) > 0 THEN
        UPDATE webhook_tenant_idempotency_keys k SET mac = i.mac
          FROM (SELECT unnest(event_ids), unnest(macs), unnest(tenant_keys), unnest(key_tenants)) AS i(id, mac, key, tenant)
         CROSS JOIN LATERAL (SELECT t.ctid, t.event_id FROM webhook_tenant_idempotency_keys t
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

DROP FUNCTION webhook_publish_calls;
CREATE FUNCTION webhook_publish_calls(
    revision text, known_stamp text, at_node text, token_ids uuid[], event_ids uuid[], event_types text[],
    content_types text[], idempotency_keys text[], sizes bigint[], key_ids text[], payloads bytea[], macs bytea[],
    tenants text[], refs bytea[], traceparents text[], OUT stamp text, OUT places integer[]) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET lock_timeout TO '20ms'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    most_bytes integer;
    is_served boolean;
    checked uuid;
    checked_tenant text;
    is_allowed boolean;
    plain integer[];   -- those that version 0.2 fans out correctly
    others integer[];
BEGIN
    places := '{}';
    SELECT concat((SELECT v.version FROM webhook_catalogue_version v),
                  (SELECT sum(hashtext(w.key_checks::text)) FROM webhook_workers w WHERE w.state <> 'stopped')),
           s.max_payload_bytes, revision >= (SELECT v.serves_from FROM fencepost_schema_version v)
      INTO STRICT stamp, most_bytes, is_served FROM webhook_publish_settings s;
    IF stamp IS DISTINCT FROM known_stamp OR NOT is_served THEN
        RETURN;
    END IF;

    -- A loop of small statements, because starting a large one costs more than a lone call's work.
    FOR n IN 1 .. cardinality(event_ids) LOOP
        IF token_ids[n] IS DISTINCT FROM checked THEN
            checked := token_ids[n];
            SELECT k.revoked_at IS NULL AND coalesce(k.expires_at > moment, true), k.tenant INTO is_allowed, checked_tenant
              FROM webhook_api_tokens k WHERE k.id = checked;
            IF NOT FOUND THEN
                SELECT k.revoked_at IS NULL AND coalesce(k.expires_at > moment, true), k.tenant INTO is_allowed, checked_tenant
                  FROM webhook_tenant_tokens k WHERE k.id = checked;
            END IF;
        END IF;
        CONTINUE WHEN is_allowed IS NOT TRUE
                   OR checked_tenant IS NOT NULL AND tenants[n] IS DISTINCT FROM checked_tenant
                   OR sizes[n] > most_bytes
                   OR content_types[n] ~ '[^ -~]';   -- it becomes a header
        IF tenants[n] IS NOT NULL THEN
            CONTINUE WHEN fencepost_address_fault(tenants[n], NULL, NULL) IS NOT NULL;
        END IF;
        IF idempotency_keys[n] IS NOT NULL THEN
            IF tenants[n] IS NULL THEN
                INSERT INTO webhook_idempotency_keys (key, event_id, mac)
                VALUES (idempotency_keys[n], event_ids[n], macs[n]) ON CONFLICT DO NOTHING;
            ELSE
                INSERT INTO webhook_tenant_idempotency_keys (key, tenant, event_id, mac)
                VALUES (idempotency_keys[n], tenants[n], event_ids[n], macs[n]) ON CONFLICT DO NOTHING;
            END IF;
            CONTINUE WHEN NOT FOUND;
        END IF;
        places := places || n;
        IF tenants[n] IS NULL AND refs[n] IS NULL THEN
            plain := plain || n;
        ELSE
            others := others || n;
        END IF;
    END LOOP;

    INSERT INTO webhook_events
           (id, event_type, content_type, payload_bytes, idempotency_key, node, sealed_by, tenant,
            traceparent, tracestate, created_at)
    SELECT event_ids[n], event_types[n], content_types[n], sizes[n], idempotency_keys[n], at_node, 'producer', tenants[n],
           left(traceparents[n], 55), nullif(split_part(traceparents[n], E'\n', 2), ''), moment
      FROM unnest(places) n;
    INSERT INTO webhook_payloads (event_id, key_id, sealed) SELECT event_ids[n], key_ids[n], payloads[n] FROM unnest(places) n;
    IF num_nonnulls(VARIADIC refs) > 0 THEN
        INSERT INTO webhook_references (event_id, sealed) SELECT event_ids[n], refs[n] FROM unnest(others) n WHERE refs[n] IS NOT NULL;
    END IF;
    IF plain IS NOT NULL THEN
        INSERT INTO webhook_outbox (event_id, created_at) SELECT event_ids[n], moment FROM unnest(plain) n;
    END IF;
    IF others IS NOT NULL THEN
        INSERT INTO webhook_tenant_outbox (event_id, tenant, created_at) SELECT event_ids[n], tenants[n], moment FROM unnest(others) n;
    END IF;
END
$$;

CREATE FUNCTION fencepost_require_served(revision text) RETURNS boolean
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    IF revision < (SELECT v.serves_from FROM fencepost_schema_version v) THEN
        RAISE undefined_object USING MESSAGE = format('this schema does not serve revision %s', revision);
    END IF;
    RETURN true;
END $$;

CREATE OR REPLACE FUNCTION webhook_admit_worker() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.state = 'running' AND coalesce(NEW.revision, '') < (SELECT v.serves_from FROM fencepost_schema_version v) THEN
        RAISE cannot_connect_now USING MESSAGE = format('version %s is too old for this database; upgrade this worker', NEW.version);
    END IF;
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION webhook_refuse_move() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path FROM CURRENT
    AS $$
BEGIN
    IF fencepost_is_replicating() THEN   -- the publisher has checked it
        RETURN coalesce(NEW, OLD);
    END IF;
    -- The demo invents deliveries that are finished already.
    IF TG_OP = 'INSERT' AND current_setting('fencepost.demo', true) = 'on' AND NEW.worker_id IS NULL
       AND current_setting('role') = (SELECT pg_get_userbyid(c.relowner) FROM pg_catalog.pg_class c WHERE c.oid = TG_RELID) THEN
        RETURN NEW;
    END IF;
    IF TG_OP = 'INSERT' THEN
        RAISE EXCEPTION 'a delivery cannot begin as % (seq %, attempt_count %, fencing_token %)',
            NEW.current_state, NEW.seq, NEW.attempt_count, NEW.fencing_token
            USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
    END IF;
    IF TG_OP = 'DELETE' THEN
        RAISE EXCEPTION 'delivery % is %: only a finished one may be deleted', OLD.id, OLD.current_state
            USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
    END IF;
    RAISE EXCEPTION 'illegal move of delivery %: % -> %, seq % -> %, fencing_token % -> %, attempt_count % -> %, worker_id % -> %',
        OLD.id, OLD.current_state, NEW.current_state, OLD.seq, NEW.seq, OLD.fencing_token, NEW.fencing_token,
        OLD.attempt_count, NEW.attempt_count, coalesce(OLD.worker_id, '-'), coalesce(NEW.worker_id, '-')
        USING ERRCODE = 'check_violation', CONSTRAINT = TG_NAME, TABLE = TG_TABLE_NAME;
END $$;

CREATE OR REPLACE FUNCTION webhook_note_private_type() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    IF fencepost_is_replicating() THEN   -- a subscriber gets this row from its publisher
        RETURN NULL;
    END IF;
    INSERT INTO webhook_once_private_types VALUES (NEW.name) ON CONFLICT DO NOTHING;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION webhook_prune_actions(keep interval, after_id bigint, most integer) RETURNS bigint
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET enable_seqscan TO 'off'
    AS $body$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    old bigint[];
BEGIN
    old := ARRAY(SELECT o.id FROM (SELECT o.id, o.created_at FROM webhook_operator_actions o
                                    WHERE o.id > coalesce(after_id, 0) ORDER BY o.id LIMIT most) o
                  WHERE o.created_at < border ORDER BY o.id);
    -- Timelines, incidents and pauses read these entries to say who acted, and whether a tenant may know.
    DELETE FROM webhook_operator_actions WHERE id = ANY (ARRAY(
        SELECT o.id FROM webhook_operator_actions o
         CROSS JOIN LATERAL (
               SELECT CASE WHEN o.outcome = 'done' AND o.target ~ '^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$'
                           THEN o.target::uuid END AS id) t
         WHERE o.id = ANY (old)
           AND CASE WHEN o.action LIKE 'delivery.%' THEN (SELECT true FROM webhook_deliveries d WHERE d.id = t.id)
                    WHEN o.action LIKE 'replay.%' THEN (SELECT true FROM webhook_replays r WHERE r.id = t.id)
                    WHEN o.action LIKE 'discard.%' THEN (SELECT true FROM webhook_discards r WHERE r.id = t.id)
                    WHEN o.action = 'event.erase' THEN (SELECT true FROM webhook_events e WHERE e.id = t.id)
                    WHEN o.action IN ('subscription.pause', 'subscription.give_up')
                    THEN (SELECT (s.removed_at < border) IS NOT TRUE FROM webhook_subscriptions s WHERE s.id = t.id)
               END IS NOT TRUE
           FOR UPDATE OF o SKIP LOCKED));
    RETURN old[cardinality(old)];
END $body$;

CREATE OR REPLACE FUNCTION webhook_prune_replays(keep interval, after_id uuid, most integer) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    most_read CONSTANT integer := 5000;
    old uuid[];
    expired uuid[];
BEGIN
    old := ARRAY(SELECT r.id FROM webhook_replays r
                  WHERE r.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND r.id < fencepost_uuid7_floor(border)
                  ORDER BY r.id LIMIT most);
    expired := ARRAY(
        SELECT r.id FROM webhook_replays r
         WHERE r.id = ANY (old) AND CASE r.state WHEN 'DRAFT' THEN r.expires_at ELSE r.finished_at END < border
           -- A delivery names only its last replay. So this one stays while any that it may have moved is kept.
           AND (SELECT count(*) < most_read AND bool_or(d.updated_at >= r.started_at) IS NOT TRUE
                  FROM (SELECT d.updated_at FROM webhook_replay_parts p
                         CROSS JOIN LATERAL (
                               SELECT d.updated_at FROM webhook_deliveries d
                                WHERE d.subscription_id >= p.subscription_id   -- rules out the primary key
                                  AND (d.subscription_id, d.id)
                                      < (p.subscription_id, fencepost_uuid7_floor(r.finished_at + interval '1 second'))
                                ORDER BY d.subscription_id DESC, d.id DESC LIMIT most_read) d
                         WHERE p.replay_id = r.id AND p.requeued > 0
                         LIMIT most_read) d)
           FOR UPDATE SKIP LOCKED);
    DELETE FROM webhook_replay_parts p WHERE p.replay_id = ANY (expired);
    DELETE FROM webhook_replays r WHERE r.id = ANY (expired);
    RETURN old[most];
END $$;

CREATE OR REPLACE FUNCTION webhook_prune_discards(keep interval, after_id uuid, most integer) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    most_read CONSTANT integer := 5000;
    old uuid[];
BEGIN
    old := ARRAY(SELECT r.id FROM webhook_discards r
                  WHERE r.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND r.id < fencepost_uuid7_floor(border)
                  ORDER BY r.id LIMIT most);
    DELETE FROM webhook_discards WHERE id = ANY (ARRAY(
        SELECT r.id FROM webhook_discards r
         WHERE r.id = ANY (old) AND CASE r.state WHEN 'DRAFT' THEN r.expires_at ELSE r.finished_at END < border
           AND NOT r.filter ? 'unsent'                 -- its rule still applies
           AND (SELECT count(*) < most_read AND bool_or(d.updated_at >= r.started_at) IS NOT TRUE
                  FROM (SELECT d.updated_at FROM webhook_deliveries d
                         WHERE r.discarded > 0 AND d.tenant >= r.tenant
                           AND (d.tenant, d.id) < (r.tenant, fencepost_uuid7_floor(r.finished_at + interval '1 second'))
                         ORDER BY d.tenant DESC, d.id DESC LIMIT most_read) d)
           FOR UPDATE SKIP LOCKED));
    RETURN old[most];
END $$;

CREATE OR REPLACE FUNCTION webhook_prune_tokens(keep interval, after_id uuid, most integer) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET enable_seqscan TO 'off'
    AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    old uuid[];
BEGIN
    old := ARRAY(SELECT k.id FROM webhook_tenant_tokens k
                  WHERE k.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND k.id < fencepost_uuid7_floor(border)
                  ORDER BY k.id LIMIT most);
    -- A token stays while one that it made does: after a leak, its descendants are found through it.
    DELETE FROM webhook_tenant_tokens WHERE id = ANY (ARRAY(
        SELECT k.id FROM webhook_tenant_tokens k
         WHERE k.id = ANY (old) AND least(k.expires_at, k.revoked_at) < border
           AND (SELECT true FROM webhook_tenant_tokens c
                 WHERE c.tenant = k.tenant AND c.parent_id = k.id
                   AND c.id BETWEEN fencepost_uuid7_floor(k.created_at - interval '1 minute')
                                AND fencepost_uuid7_floor(least(k.expires_at, k.revoked_at) + interval '1 minute')
                 LIMIT 1) IS NULL
           FOR UPDATE SKIP LOCKED));
    RETURN old[most];
END $$;

CREATE OR REPLACE FUNCTION webhook_accepts_environment(name text) RETURNS boolean
    LANGUAGE sql STABLE
    SET search_path FROM CURRENT
    AS $$
SELECT name = ANY (e.names)
       OR e.names = '{}'
       OR (e.names = '{""}' AND e.instance = fencepost_instance())
  FROM webhook_environment e
$$;

CREATE OR REPLACE FUNCTION webhook_join_environment(name text) RETURNS text[]
    LANGUAGE sql SECURITY DEFINER
    SET search_path FROM CURRENT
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

DROP FUNCTION webhook_read_environment;
CREATE FUNCTION webhook_read_environment(
    name text, silence interval) RETURNS TABLE(names text[], is_detached boolean, is_accepted boolean, held text[],
    is_sending boolean)
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path FROM CURRENT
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

CREATE OR REPLACE FUNCTION webhook_relay_events(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[],
    key_ids text[], sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[],
    sealed_refs bytea[], published_at timestamptz[], traceparents text[]) RETURNS TABLE(place integer,
    is_alike boolean, first_mac bytea, refusal text)
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET plan_cache_mode TO 'force_generic_plan'
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
#variable_conflict use_variable
DECLARE
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    taken integer[] := ARRAY(SELECT generate_series(1, cardinality(event_ids)));
BEGIN
    FOR place, is_alike, first_mac, refusal IN
        WITH faults AS MATERIALIZED (
            SELECT * FROM (SELECT a.*, fencepost_address_fault(a.tenant, a.subscription, NULL) AS fault
                             FROM (SELECT DISTINCT * FROM unnest(tenants, subscriptions)) a(tenant, subscription) OFFSET 0) a
             WHERE a.fault IS NOT NULL
        ),
        checked AS (
            SELECT r.n, r.key, r.tenant, (SELECT true FROM webhook_events e WHERE e.id = r.id) IS TRUE AS is_stored,
                   coalesce(fencepost_event_fault(r.type, r.content_type, r.key, r.size, max_bytes, false),
                            (SELECT f.fault FROM faults f
                              WHERE (f.tenant, f.subscription) IS NOT DISTINCT FROM (r.tenant, r.subscription))) AS fault
              FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, tenants, subscriptions)
                   WITH ORDINALITY AS r(id, type, content_type, key, size, tenant, subscription, n)
            OFFSET 0
        )
        SELECT c.n, c.is_stored, (SELECT k.mac FROM webhook_tenant_idempotency_keys k WHERE k.key = c.key AND k.tenant = c.tenant),
               CASE WHEN NOT c.is_stored THEN c.fault END
          FROM checked c WHERE c.is_stored OR c.fault IS NOT NULL
    LOOP
        taken := array_remove(taken, place);
        RETURN NEXT;
    END LOOP;
    IF taken = '{}' THEN
        RETURN;
    ELSIF cardinality(taken) < cardinality(event_ids) THEN
        SELECT array_agg(event_ids[n]), array_agg(event_types[n]), array_agg(content_types[n]), array_agg(idempotency_keys[n]),
               array_agg(payload_bytes[n]), array_agg(key_ids[n]), array_agg(sealed[n]), array_agg(macs[n]), array_agg(tenants[n]),
               array_agg(subscriptions[n]), array_agg(sealed_refs[n]), array_agg(published_at[n]), array_agg(traceparents[n])
          INTO event_ids, event_types, content_types, idempotency_keys,
               payload_bytes, key_ids, sealed, macs, tenants,
               subscriptions, sealed_refs, published_at, traceparents
          FROM unnest(taken) n;
    END IF;

    FOR place, is_alike, first_mac, refusal IN
        SELECT taken[t.place], t.is_alike, t.first_mac, t.refusal
          FROM fencepost_take_in_for(
                   event_ids, event_types, content_types, idempotency_keys, payload_bytes, '{}', key_ids, sealed,
                   macs, at_node, tenants, subscriptions, '{}', sealed_refs, false, published_at, traceparents) t
         WHERE t.is_duplicate OR t.refusal IS NOT NULL
    LOOP
        IF refusal IS NOT NULL THEN   -- a removal has committed since the check, and nothing was written
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
