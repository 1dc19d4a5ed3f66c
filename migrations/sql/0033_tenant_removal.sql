-- Erasing a removed tenant's events. One scan queues those that exist, and fan-out queues those that commit later.
CREATE TABLE webhook_removals (
    tenant  text COLLATE "C" PRIMARY KEY,
    last_id uuid,     -- how far the scan is; NULL once it is over
    ends_at bigint    -- the outbox position at which the tenant was created again
);
-- The workers' poll.
CREATE INDEX webhook_removals_scanning ON webhook_removals (tenant) WHERE last_id IS NOT NULL;

CREATE TABLE webhook_erasures (
    event_id  uuid PRIMARY KEY,
    tenant    text COLLATE "C" NOT NULL,
    queued_at timestamptz NOT NULL DEFAULT fencepost_now(),
    due_at    timestamptz NOT NULL DEFAULT fencepost_now()
);
-- The workers' poll, and one tenant's next batch.
CREATE INDEX webhook_erasures_due ON webhook_erasures (due_at);
CREATE INDEX webhook_erasures_of_tenant ON webhook_erasures (tenant, due_at);

GRANT SELECT ON webhook_removals, webhook_erasures TO fencepost_worker, fencepost_dashboard;

CREATE FUNCTION webhook_note_removal() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.removed_at IS NULL THEN
        UPDATE webhook_removals SET ends_at = nextval('webhook_outbox_id_seq') WHERE tenant = NEW.id;
        RETURN NULL;
    END IF;
    INSERT INTO webhook_removals (tenant, last_id) VALUES (NEW.id, '00000000-0000-0000-0000-000000000000')
    ON CONFLICT (tenant) DO UPDATE SET last_id = excluded.last_id, ends_at = NULL;
    UPDATE webhook_operator_actions SET params = params - '{url,endpoint_origin,endpoint_masked}'::text[]
     WHERE target = ANY (ARRAY(SELECT s.id::text FROM webhook_subscriptions s WHERE s.tenant = NEW.id))
       AND params ?| '{url,endpoint_origin,endpoint_masked}';
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_tenants_removal AFTER UPDATE OF removed_at ON webhook_tenants
    FOR EACH ROW WHEN (NEW.removed_at IS DISTINCT FROM OLD.removed_at) EXECUTE FUNCTION webhook_note_removal();

CREATE FUNCTION webhook_queue_erasures() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    INSERT INTO webhook_erasures (event_id, tenant)
    SELECT g.event_id, g.tenant FROM gone g
     WHERE (SELECT coalesce(g.id < r.ends_at, true) FROM webhook_removals r WHERE r.tenant = g.tenant)
    ON CONFLICT (event_id) DO UPDATE SET queued_at = excluded.queued_at, due_at = excluded.due_at;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_tenant_outbox_erasures AFTER DELETE ON webhook_tenant_outbox
    REFERENCING OLD TABLE AS gone FOR EACH STATEMENT EXECUTE FUNCTION webhook_queue_erasures();

-- Advances the scan and erases the queued events of about "most" deliveries. Returns whether more is due now.
-- The removal must be committed first, or an event could escape both the scan and fan-out's trigger.
-- The short lock timeout makes this the loser of any deadlock with fan-out.
-- The planner settings keep each batch on its indexes, even if the statistics have never seen the tenant.
CREATE FUNCTION webhook_erase_removed(whose text, most integer) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET lock_timeout = '200ms'
    SET enable_seqscan = off SET enable_sort = off SET plan_cache_mode = force_custom_plan SET jit = off
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    scanned_to uuid;
    scanned uuid[];
    due uuid[];
    locked uuid[];
    finished uuid[];
BEGIN
    SELECT r.last_id INTO scanned_to FROM webhook_removals r WHERE r.tenant = whose FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    IF scanned_to IS NOT NULL THEN
        scanned := ARRAY(SELECT e.id FROM webhook_events e
                          WHERE (e.tenant, e.id) > (whose, scanned_to) AND e.tenant <= whose   -- rules out the primary key
                          ORDER BY e.tenant, e.id LIMIT most);
        INSERT INTO webhook_erasures (event_id, tenant, due_at) SELECT unnest(scanned), whose, moment ON CONFLICT DO NOTHING;
        scanned_to := scanned[most];
        UPDATE webhook_removals r SET last_id = scanned_to WHERE r.tenant = whose;
    END IF;
    due := ARRAY(SELECT DISTINCT b.event_id FROM (
               SELECT q.event_id FROM webhook_erasures q
                 LEFT JOIN LATERAL (SELECT FROM webhook_deliveries d WHERE d.event_id = q.event_id OFFSET 0) d ON true
                WHERE q.tenant = whose AND q.due_at <= moment
                ORDER BY q.due_at LIMIT most) b);

    -- Keys do not wait for deliveries: once the tenant is created again, they would swallow its new events.
    DELETE FROM webhook_tenant_idempotency_keys k USING webhook_events e
     WHERE e.id = ANY (scanned || due) AND k.key = e.idempotency_key AND k.tenant = e.tenant AND k.event_id = e.id;
    UPDATE webhook_events e SET idempotency_key = NULL WHERE e.id = ANY (scanned || due) AND e.idempotency_key IS NOT NULL;

    -- The tenant's own deliveries are discarded. The lock keeps those to '*' from being replayed meanwhile.
    locked := ARRAY(SELECT d.id FROM webhook_deliveries d
                     WHERE d.event_id = ANY (due)
                       AND CASE WHEN d.tenant IS NULL THEN d.next_attempt_at IS NULL ELSE d.worker_id IS NULL END
                       FOR NO KEY UPDATE SKIP LOCKED);
    WITH moved AS (
        UPDATE webhook_deliveries d
           SET current_state = 'DLQ', seq = d.seq + 2, next_attempt_at = NULL, discarded_at = fencepost_now(),
               dead_at = coalesce(d.dead_at, fencepost_now()), dead_reason = 'discarded: its tenant was removed',
               moved_in = pg_current_xact_id(), updated_at = fencepost_now()
         WHERE d.id = ANY (locked) AND coalesce(d.tenant, '') = whose
           AND d.current_state <> 'DELIVERED' AND d.discarded_at IS NULL
        RETURNING d.id, d.seq, d.fencing_token, d.dead_reason, d.updated_at
    )
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT m.id, m.seq - 1, 'DISCARDED', m.fencing_token,
           jsonb_build_object('operator', 'Fencepost', 'reason', 'its tenant was removed'), m.updated_at FROM moved m
    UNION ALL
    SELECT m.id, m.seq, 'DLQ', m.fencing_token, jsonb_build_object('reason', m.dead_reason), m.updated_at FROM moved m;
    DELETE FROM webhook_responses r WHERE r.delivery_id = ANY (locked);

    finished := ARRAY(SELECT unnest(due)
                      EXCEPT SELECT o.event_id FROM webhook_tenant_outbox o WHERE o.event_id = ANY (due)
                      EXCEPT SELECT d.event_id FROM webhook_deliveries d WHERE d.event_id = ANY (due) AND d.id <> ALL (locked));
    UPDATE webhook_events e SET erased_at = moment WHERE e.id = ANY (finished) AND e.erased_at IS NULL;
    DELETE FROM webhook_payloads p WHERE p.event_id = ANY (finished);
    DELETE FROM webhook_erasures q WHERE q.event_id = ANY (finished);
    -- A paused subscription to '*' can hold events for weeks.
    UPDATE webhook_erasures q SET due_at = moment + least(interval '1 second' + (moment - q.queued_at) / 4, interval '1 hour')
     WHERE q.event_id = ANY (due);

    IF scanned_to IS NULL AND NOT EXISTS (SELECT FROM webhook_erasures q WHERE q.tenant = whose) THEN
        UPDATE webhook_tenants t SET erased_at = moment WHERE t.id = whose AND t.removed_at IS NOT NULL;
    ELSE
        UPDATE webhook_tenants t SET erased_at = NULL WHERE t.id = whose AND t.erased_at IS NOT NULL;
    END IF;
    RETURN scanned_to IS NOT NULL OR EXISTS (SELECT FROM webhook_erasures q WHERE q.tenant = whose AND q.due_at <= moment);
END $$;

-- The lock decides a race with a removal: either it sees this subscription, or this sees it.
CREATE FUNCTION webhook_refuse_removed_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF OLD.tenant IS NULL THEN
        IF (SELECT t.removed_at IS NOT NULL FROM webhook_tenants t WHERE t.id = NEW.tenant FOR SHARE) THEN
            RAISE EXCEPTION 'This tenant was removed; create it again first.'
                USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_is_not_removed';
        END IF;
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_subscriptions_removed_tenant AFTER INSERT OR UPDATE OF tenant ON webhook_subscriptions
    FOR EACH ROW WHEN (NEW.tenant <> '*') EXECUTE FUNCTION webhook_refuse_removed_tenant();

-- Deliveries from before a subscription had its tenant are not the tenant's to redirect.
CREATE FUNCTION webhook_refuse_redirect() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF EXISTS (SELECT FROM webhook_deliveries d
                WHERE d.subscription_id = NEW.id AND d.tenant IS NULL
                  AND (d.worker_id IS NOT NULL OR (d.worker_id IS NULL AND d.next_attempt_at IS NOT NULL))) THEN
        RAISE EXCEPTION 'The url cannot be changed yet. Try again later, or ask an operator to change it.'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'earlier_deliveries_keep_url';
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_subscriptions_redirect AFTER UPDATE OF endpoint_sealed ON webhook_subscriptions
    FOR EACH ROW
    WHEN (OLD.tenant_since IS NOT NULL AND NEW.endpoint_sealed <> OLD.endpoint_sealed AND current_user = 'fencepost_tenant')
    EXECUTE FUNCTION webhook_refuse_redirect();

REVOKE ALL ON FUNCTION webhook_note_removal, webhook_queue_erasures, webhook_erase_removed, webhook_refuse_removed_tenant,
    webhook_refuse_redirect FROM PUBLIC;
GRANT EXECUTE ON FUNCTION webhook_erase_removed TO fencepost_worker, fencepost_dashboard;

-- Retention covers the second outbox, references (their hashes cascade) and tenants' idempotency keys.
CREATE OR REPLACE FUNCTION webhook_expire_events(keep interval, most integer, OUT events integer, OUT deliveries integer, OUT is_over boolean) RETURNS record
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
#variable_conflict use_variable
DECLARE
    border CONSTANT timestamptz := fencepost_now() - keep;
    began_behind uuid;
    looked uuid[];
    finished uuid[];
    expired uuid[];
    gone uuid[];
BEGIN
    IF keep < interval '1 day' OR most < 1 THEN
        RAISE EXCEPTION 'keep at least a day, and look at one event or more' USING ERRCODE = '22023';
    END IF;
    events := 0; deliveries := 0; is_over := true;
    SELECT r.last_id INTO began_behind FROM webhook_retention r WHERE r.due_at <= fencepost_now() FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    looked := ARRAY(SELECT e.id FROM webhook_events e
                     WHERE e.id > began_behind AND e.id < fencepost_uuid7_floor(border)
                     ORDER BY e.id LIMIT most);
    is_over := cardinality(looked) < most;
    -- Locked first and looked at again then: somebody may be replaying one. Whoever comes later finds it gone.
    finished := ARRAY(SELECT d.id FROM webhook_deliveries d
                       WHERE d.event_id = ANY (looked) AND d.updated_at < border
                         AND (d.current_state = 'DELIVERED' OR d.discarded_at IS NOT NULL)
                       ORDER BY d.id FOR UPDATE SKIP LOCKED);
    expired := ARRAY(SELECT e.id FROM webhook_events e
                      WHERE e.id = ANY (looked) AND e.created_at < border
                        AND NOT EXISTS (SELECT FROM webhook_outboxes o WHERE o.event_id = e.id)
                        AND NOT EXISTS (SELECT FROM webhook_deliveries d WHERE d.event_id = e.id AND d.id <> ALL (finished)));
    WITH deleted AS (DELETE FROM webhook_deliveries d WHERE d.event_id = ANY (expired) RETURNING d.id)
    SELECT coalesce(array_agg(d.id), '{}') INTO gone FROM deleted d;
    DELETE FROM webhook_responses r WHERE r.delivery_id = ANY (gone);
    DELETE FROM webhook_fenced_writes f WHERE f.delivery_id = ANY (gone);
    DELETE FROM webhook_payloads p WHERE p.event_id = ANY (expired);
    DELETE FROM webhook_idempotency_keys k USING webhook_events e
     WHERE e.id = ANY (expired) AND k.key = e.idempotency_key AND k.event_id = e.id;
    DELETE FROM webhook_tenant_idempotency_keys k USING webhook_events e
     WHERE e.id = ANY (expired) AND k.key = e.idempotency_key AND k.tenant = e.tenant AND k.event_id = e.id;
    DELETE FROM webhook_references r WHERE r.event_id = ANY (expired);
    DELETE FROM webhook_events e WHERE e.id = ANY (expired);
    events := cardinality(expired);
    deliveries := cardinality(gone);
    UPDATE webhook_retention r
       SET last_id = CASE WHEN is_over THEN '00000000-0000-0000-0000-000000000000' ELSE looked[cardinality(looked)] END,
           due_at = fencepost_now() + CASE WHEN is_over THEN interval '1 hour' ELSE interval '0' END;
END $$;
