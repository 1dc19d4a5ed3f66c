-- The functions that asked about nodes, moves or a worker's release, and those that refuse an earlier release.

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
    old := ARRAY(SELECT k.id FROM webhook_api_tokens k
                  WHERE k.id > coalesce(after_id, '00000000-0000-0000-0000-000000000000')
                    AND k.id < fencepost_uuid7_floor(border)
                  ORDER BY k.id LIMIT most);
    -- A token stays while one that it made does: after a leak, its descendants are found through it.
    DELETE FROM webhook_api_tokens WHERE id = ANY (ARRAY(
        SELECT k.id FROM webhook_api_tokens k
         WHERE k.id = ANY (old) AND k.tenant IS NOT NULL AND least(k.expires_at, k.revoked_at) < border
           AND (SELECT true FROM webhook_api_tokens c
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
