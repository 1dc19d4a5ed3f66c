CREATE OR REPLACE FUNCTION fencepost_erased_actor(actor text) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT regexp_replace(actor, '^(guest|token) .*', '\1 (erased)') $$;

CREATE OR REPLACE FUNCTION fencepost_erased_params(params jsonb) RETURNS jsonb
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
SELECT coalesce((SELECT jsonb_object_agg(p.key, '(erased)') FROM jsonb_each(params) p
                  WHERE jsonb_typeof(p.value) IN ('string', 'array', 'object')
                    AND p.key <> ALL ('{event_id,event_ids,from_state,guest,role,scopes,tenant}')), '{}')
$$;

CREATE OR REPLACE FUNCTION webhook_list_bulk_actions_about(whose text) RETURNS SETOF uuid
    LANGUAGE sql STABLE
    AS $$
SELECT b.id
  FROM (SELECT id, tenant, filter FROM webhook_replays UNION ALL SELECT id, tenant, filter FROM webhook_discards) b
 WHERE b.tenant = whose OR b.filter -> 'tenant' ? whose
    OR b.filter -> 'sub' ?| ARRAY(SELECT s.id::text FROM webhook_subscriptions s WHERE s.tenant = whose)
$$;

CREATE OR REPLACE FUNCTION webhook_erase_from_audit_log(whose text, until timestamptz, after_id bigint, most integer) RETURNS bigint
    LANGUAGE plpgsql
    AS $$
DECLARE
    entries bigint[];
BEGIN
    entries := ARRAY(
        (SELECT o.id FROM webhook_operator_actions o WHERE o.tenant = whose AND o.id > after_id ORDER BY o.id LIMIT most)
        UNION
        (SELECT o.id FROM webhook_operator_actions o
          WHERE o.target = whose AND o.action ^@ 'tenant.' AND o.action <> 'tenant.remove' AND o.id > after_id
          ORDER BY o.id LIMIT most)
        UNION
        SELECT o.id
          FROM (SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = whose
                UNION ALL SELECT k.id FROM webhook_tenant_tokens k WHERE k.tenant = whose
                UNION ALL SELECT webhook_list_bulk_actions_about(whose)) owned
         CROSS JOIN LATERAL (SELECT o.id FROM webhook_operator_actions o
                              WHERE o.target = owned.id::text AND o.id > after_id ORDER BY o.id LIMIT most) o
        ORDER BY 1 LIMIT most);
    -- An operator's entry keeps its actor and address.
    UPDATE webhook_operator_actions o
       SET actor = CASE WHEN o.tenant IS NULL THEN o.actor ELSE fencepost_erased_actor(o.actor) END,
           address = CASE WHEN o.tenant IS NULL THEN o.address END,
           params = o.params || fencepost_erased_params(o.params)
     WHERE o.id = ANY (entries) AND o.created_at < until AND (o.tenant = whose) IS NOT FALSE;
    RETURN entries[most];
END $$;

CREATE OR REPLACE FUNCTION webhook_erase_from_records(whose text, until timestamptz) RETURNS void
    LANGUAGE plpgsql
    AS $$
#variable_conflict use_variable
DECLARE
    -- Texts name a tenant as "Acme Tools (17)". They are found by the id, because the name may have changed since.
    suffix CONSTANT text := format(' (%s)', whose);
    mention CONSTANT text := regexp_replace(suffix, '\W', '\\\&', 'g') || '(/| is paused| and [0-9]+ more are paused)';
    endpoints CONSTANT uuid[] := ARRAY(SELECT s.id FROM webhook_subscriptions s WHERE s.tenant = whose AND s.removed_at < until);
    bulk_actions CONSTANT uuid[] := ARRAY(SELECT webhook_list_bulk_actions_about(whose));
BEGIN
    UPDATE webhook_subscriptions s
       SET name = '(erased)', paused_reason = CASE WHEN s.paused_reason IS NOT NULL THEN '(erased)' END
     WHERE s.id = ANY (endpoints);
    UPDATE webhook_tenant_tokens k SET name = '(erased)', created_by = fencepost_erased_actor(k.created_by)
     WHERE k.tenant = whose AND k.created_at < until;
    UPDATE webhook_replays r
       SET created_by = fencepost_erased_actor(r.created_by), started_by = fencepost_erased_actor(r.started_by),
           reason = CASE WHEN r.reason IS NOT NULL THEN '(erased)' END, filter = jsonb_set(r.filter, '{q}', '["(erased)"]', false)
     WHERE r.id = ANY (bulk_actions) AND r.created_at < until;
    UPDATE webhook_discards r
       SET created_by = fencepost_erased_actor(r.created_by), started_by = fencepost_erased_actor(r.started_by),
           reason = CASE WHEN r.reason IS NOT NULL THEN '(erased)' END, filter = jsonb_set(r.filter, '{q}', '["(erased)"]', false)
     WHERE r.id = ANY (bulk_actions) AND r.created_at < until;
    UPDATE webhook_incident_steps s SET actor = fencepost_erased_actor(s.actor)
     WHERE s.incident_id = ANY (ARRAY(SELECT i.id FROM webhook_incidents i WHERE i.tenant = whose))
       AND s.actor IS NOT NULL AND s.at < until;

    UPDATE webhook_alerts a
       SET note = CASE a.kind WHEN 'tenant.paused' THEN 'tenant ' || whose || split_part(a.note, suffix, -1)
                              WHEN 'deliveries.blocked' THEN whose || '/(erased)' || substring(a.note FROM '(?: and [0-9,]+ more)? are blocked.*')
                              ELSE '(erased)' END
     WHERE a.seen_at < until
       AND CASE a.kind WHEN 'tenant.paused' THEN a.note ~ mention
                       WHEN 'deliveries.blocked' THEN a.note ~ mention OR a.note ^@ (whose || '/')
                       ELSE a.kind IN ('subscription.paused', 'subscription.off') AND a.subscription_id = ANY (endpoints) END;

    DELETE FROM webhook_mail m WHERE m.tenant = whose AND m.id < fencepost_uuid7_floor(least(until, '9999-01-01'));
    -- An operator's waiting message is still sent, since it may tell of other problems too.
    WITH
    mentioning AS MATERIALIZED (
        SELECT m.id, m.next_attempt_at IS NOT NULL AS is_waiting FROM webhook_mail m
         WHERE m.tenant IS NULL AND m.id < fencepost_uuid7_floor(least(until, '9999-01-01'))
           AND EXISTS (SELECT FROM json_array_elements(m.items) AS i(item)
                        WHERE i.item ->> 'title' ~ mention OR left(i.item ->> 'topic', 36) = ANY (endpoints::text[]))
    ),
    finished AS (DELETE FROM webhook_mail m WHERE m.id = ANY (ARRAY(SELECT id FROM mentioning WHERE NOT is_waiting)))
    UPDATE webhook_mail m
       SET items = (SELECT jsonb_agg(CASE WHEN i.item ->> 'title' ~ mention OR left(i.item ->> 'topic', 36) = ANY (endpoints::text[])
                                          THEN i.item || jsonb_build_object('title', format('An alert named tenant %s, which has since been removed', whose))
                                          ELSE i.item END ORDER BY i.place)
                      FROM jsonb_array_elements(m.items::jsonb) WITH ORDINALITY AS i(item, place))::json
     WHERE m.id = ANY (ARRAY(SELECT id FROM mentioning WHERE is_waiting));
END $$;

CREATE OR REPLACE FUNCTION webhook_erase_name() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    PERFORM webhook_erase_from_records(OLD.id, 'infinity');
    NEW.name := NULL;
    NEW.is_name_fixed := false;
    NEW.portal_contacts := '{}';
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION webhook_note_removal() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.removed_at IS NULL THEN
        UPDATE webhook_removals SET ends_at = nextval('webhook_outbox_id_seq') WHERE tenant = NEW.id;
        RETURN NULL;
    END IF;
    INSERT INTO webhook_removals (tenant, last_id, last_action_id)
    VALUES (NEW.id, '00000000-0000-0000-0000-000000000000', webhook_erase_from_audit_log(NEW.id, 'infinity', 0, 1000))
    ON CONFLICT (tenant) DO UPDATE SET last_id = excluded.last_id, last_action_id = excluded.last_action_id, ends_at = NULL;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION webhook_erase_late_entry() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
BEGIN
    PERFORM FROM webhook_tenants t WHERE t.id = coalesce(NEW.tenant, NEW.target) AND t.removed_at IS NOT NULL;
    IF NOT FOUND THEN
        RETURN NEW;
    END IF;
    IF NEW.tenant IS NULL THEN
        NEW.params := NEW.params || fencepost_erased_params(NEW.params - 'refused');
    ELSE
        NEW.params := NEW.params || fencepost_erased_params(NEW.params);
        NEW.actor := fencepost_erased_actor(NEW.actor);
        NEW.address := NULL;
    END IF;
    RETURN NEW;
END $$;

CREATE OR REPLACE FUNCTION webhook_erase_removed(whose text, most integer) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    SET lock_timeout TO '200ms'
    SET enable_seqscan TO 'off'
    SET enable_sort TO 'off'
    SET plan_cache_mode TO 'force_custom_plan'
    SET jit TO 'off'
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    audited_to bigint;
    scanned_to uuid;
    scanned uuid[];
    due uuid[];
    locked uuid[];
    finished uuid[];
BEGIN
    SELECT r.last_action_id, r.last_id INTO audited_to, scanned_to FROM webhook_removals r WHERE r.tenant = whose FOR UPDATE SKIP LOCKED;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    -- The audit log comes first, because the id may be used again as soon as the search for events has ended.
    IF audited_to IS NOT NULL THEN
        audited_to := webhook_erase_from_audit_log(whose, 'infinity', audited_to, most * 4);
        UPDATE webhook_removals r SET last_action_id = audited_to WHERE r.tenant = whose;
        RETURN true;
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

CREATE OR REPLACE FUNCTION webhook_correct_future_times() RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path FROM CURRENT
    AS $$
DECLARE
    -- The true time is unknown. Take one well before every event that waits, also in a source or an open transaction.
    early timestamptz;
BEGIN
    -- A tenant that reuses an id sees only what is newer than itself, so an earlier time would show it too much.
    UPDATE webhook_tenants t SET recreated_at = fencepost_now() WHERE t.recreated_at > fencepost_now();
    IF NOT EXISTS (SELECT FROM webhook_subscriptions s WHERE greatest(s.created_at, s.types_since, s.tenant_since) > fencepost_now())
       AND NOT EXISTS (SELECT FROM webhook_discard_rules r WHERE r.until > fencepost_now()) THEN
        RETURN;
    END IF;
    early := (SELECT least(fencepost_now(), min(o.created_at)) - interval '1 day' FROM webhook_outboxes o);
    UPDATE webhook_subscriptions s
       SET created_at = CASE WHEN s.created_at > fencepost_now() THEN early ELSE s.created_at END,
           types_since = CASE WHEN s.types_since > fencepost_now() THEN early ELSE s.types_since END,
           tenant_since = CASE WHEN s.tenant_since > fencepost_now() THEN early ELSE s.tenant_since END,
           former_types = (SELECT jsonb_agg(CASE WHEN (f.was -> 'until')::numeric > extract(epoch FROM fencepost_now())
                                                 THEN f.was || jsonb_build_object('until', extract(epoch FROM early))
                                                 ELSE f.was END ORDER BY f.place)
                             FROM jsonb_array_elements(s.former_types) WITH ORDINALITY AS f(was, place))
     WHERE greatest(s.created_at, s.types_since, s.tenant_since) > fencepost_now();
    UPDATE webhook_discard_rules r SET since = least(r.since, early), until = early
     WHERE r.state IN ('DONE', 'FAILED') AND r.until > fencepost_now();
END $$;

ALTER TABLE webhook_tenants ADD IF NOT EXISTS recreated_at timestamptz;
ALTER TABLE webhook_removals ADD IF NOT EXISTS last_action_id bigint;
CREATE OR REPLACE TRIGGER webhook_operator_actions_late BEFORE INSERT ON webhook_operator_actions FOR EACH ROW
    WHEN (NEW.tenant IS NOT NULL OR NEW.action ^@ 'tenant.') EXECUTE FUNCTION webhook_erase_late_entry();
