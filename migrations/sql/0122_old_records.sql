CREATE FUNCTION webhook_audit_border(keep interval) RETURNS timestamptz
LANGUAGE plpgsql AS $$
DECLARE
    border CONSTANT timestamptz := fencepost_now() - keep;
BEGIN
    IF border > fencepost_now() - interval '30 days' THEN
        RAISE EXCEPTION 'keep at least 30 days' USING ERRCODE = '22023';
    END IF;
    RETURN border;
END $$;

CREATE FUNCTION webhook_prune_actions(keep interval, after_id bigint, most integer) RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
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
END $$;

CREATE FUNCTION webhook_prune_replays(keep interval, after_id uuid, most integer) RETURNS uuid
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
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
           -- Without this portion, the sums of a fleet's replay would be wrong.
           AND (SELECT count(*) < 2 FROM jsonb_object_keys(r.nodes))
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

CREATE FUNCTION webhook_prune_discards(keep interval, after_id uuid, most integer) RETURNS uuid
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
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
           AND (SELECT count(*) < 2 FROM jsonb_object_keys(r.nodes))
           AND NOT r.filter ? 'unsent'                 -- its rule still applies
           -- A tenant's timelines find its own discards here.
           AND (SELECT count(*) < most_read AND bool_or(d.updated_at >= r.started_at) IS NOT TRUE
                  FROM (SELECT d.updated_at FROM webhook_deliveries d
                         WHERE r.discarded > 0 AND d.tenant >= r.tenant
                           AND (d.tenant, d.id) < (r.tenant, fencepost_uuid7_floor(r.finished_at + interval '1 second'))
                         ORDER BY d.tenant DESC, d.id DESC LIMIT most_read) d)
           FOR UPDATE SKIP LOCKED));
    RETURN old[most];
END $$;

CREATE FUNCTION webhook_prune_tokens(keep interval, after_id uuid, most integer) RETURNS uuid
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    old uuid[];
BEGIN
    IF EXISTS (SELECT FROM webhook_nodes n JOIN webhook_this_node h USING (name) WHERE NOT n.is_owner) THEN
        RETURN NULL;                                   -- the owner's deletions arrive with its other edits
    END IF;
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

-- For list_to_sum of statistics/rollups.sql.
ALTER TABLE webhook_rollup_progress ADD COLUMN summing timestamptz[], ADD COLUMN summed_id uuid;
