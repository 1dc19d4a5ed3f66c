ALTER TABLE webhook_workers ADD COLUMN shares_until timestamptz;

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

DROP FUNCTION webhook_fan_out;
CREATE FUNCTION webhook_fan_out(
    worker text, buckets bigint[], event_ids uuid[], positions bigint[], key_ids text[], payloads bytea[], macs bytea[], hash_key uuid,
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
