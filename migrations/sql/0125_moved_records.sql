CREATE OR REPLACE FUNCTION webhook_prune_actions(keep interval, after_id bigint, most integer) RETURNS bigint
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    moved CONSTANT text[] := ARRAY(SELECT t.tenant FROM webhook_residents t WHERE t.state IN ('leaving', 'gone'));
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
           AND CASE WHEN (o.action LIKE 'delivery.%' OR o.action = 'event.erase') AND t.id IS NOT NULL
                         AND moved <> '{}' AND (o.tenant IS NULL OR o.tenant = ANY (moved))
                    THEN true                          -- its target may be kept on another node
                    WHEN o.action LIKE 'delivery.%' THEN (SELECT true FROM webhook_deliveries d WHERE d.id = t.id)
                    WHEN o.action LIKE 'replay.%' THEN (SELECT true FROM webhook_replays r WHERE r.id = t.id)
                    WHEN o.action LIKE 'discard.%' THEN (SELECT true FROM webhook_discards r WHERE r.id = t.id)
                    WHEN o.action = 'event.erase' THEN (SELECT true FROM webhook_events e WHERE e.id = t.id)
                    WHEN o.action IN ('subscription.pause', 'subscription.give_up')
                    THEN (SELECT (s.removed_at < border) IS NOT TRUE FROM webhook_subscriptions s WHERE s.id = t.id)
               END IS NOT TRUE
           FOR UPDATE OF o SKIP LOCKED));
    RETURN old[cardinality(old)];
END $$;

CREATE OR REPLACE FUNCTION webhook_prune_replays(keep interval, after_id uuid, most integer) RETURNS uuid
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    moved CONSTANT text[] := ARRAY(SELECT t.tenant FROM webhook_residents t WHERE t.state IN ('leaving', 'gone'));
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
           -- Its deliveries may be kept on another node.
           AND NOT EXISTS (SELECT FROM webhook_replay_parts p JOIN webhook_subscriptions s ON s.id = p.subscription_id
                            WHERE moved <> '{}' AND p.replay_id = r.id AND p.requeued > 0
                              AND (s.tenant = '*' OR s.tenant = ANY (moved)))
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
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off AS $$
DECLARE
    border CONSTANT timestamptz := webhook_audit_border(keep);
    moved CONSTANT text[] := ARRAY(SELECT t.tenant FROM webhook_residents t WHERE t.state IN ('leaving', 'gone'));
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
           AND (r.discarded > 0 AND r.tenant = ANY (moved)) IS NOT TRUE
           AND (SELECT count(*) < most_read AND bool_or(d.updated_at >= r.started_at) IS NOT TRUE
                  FROM (SELECT d.updated_at FROM webhook_deliveries d
                         WHERE r.discarded > 0 AND d.tenant >= r.tenant
                           AND (d.tenant, d.id) < (r.tenant, fencepost_uuid7_floor(r.finished_at + interval '1 second'))
                         ORDER BY d.tenant DESC, d.id DESC LIMIT most_read) d)
           FOR UPDATE SKIP LOCKED));
    RETURN old[most];
END $$;
