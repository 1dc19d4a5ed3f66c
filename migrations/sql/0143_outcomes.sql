-- No column but the key is indexed, and pages keep room, so that the rollup's updates are heap-only.
CREATE TABLE webhook_outcomes (
    starts_at timestamptz NOT NULL,
    minutes integer NOT NULL,
    tenant text COLLATE "C" NOT NULL,
    subscription_id uuid NOT NULL,
    slots smallint[] NOT NULL,
    totals bigint[] NOT NULL,
    PRIMARY KEY (minutes, starts_at, tenant, subscription_id)
) WITH (fillfactor = 70, autovacuum_vacuum_scale_factor = 0.05);

ALTER TABLE webhook_rollup_progress
    ADD COLUMN expired_upto timestamptz NOT NULL DEFAULT 'epoch',
    ADD COLUMN outcomes_since timestamptz NOT NULL DEFAULT 'epoch',
    ADD COLUMN outcomes_upto bigint NOT NULL DEFAULT pg_snapshot_xmax(pg_current_snapshot())::text::bigint,
    ADD COLUMN outcomes_pending bigint[] NOT NULL DEFAULT '{}';
UPDATE webhook_rollup_progress SET outcomes_upto = upto, outcomes_pending = pending;

CREATE FUNCTION fencepost_has_outcome(event_type text) RETURNS boolean
LANGUAGE sql IMMUTABLE PARALLEL SAFE AS $$
SELECT left(event_type, 14) <> 'fencepost.test' AND event_type <> 'fencepost.app.delivery.dead_lettered'
$$;

CREATE FUNCTION webhook_outcome(delivery uuid, upto_seq integer) RETURNS text
LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
DECLARE
    -- To remove a subscription or to erase a payload is to discard what waits.
    states CONSTANT text[] := ARRAY(
        SELECT CASE WHEN a.detail ->> 'class' IN ('subscription_removed', 'payload_erased') THEN 'DISCARDED' ELSE a.state END
          FROM webhook_delivery_attempts a WHERE a.delivery_id = delivery AND a.seq <= upto_seq ORDER BY a.seq);
BEGIN
    RETURN CASE WHEN 'DELIVERED' = ANY (states) THEN 'arrived'
                WHEN 'DLQ' <> ALL (states) THEN 'open'
                WHEN array_to_string(states, ' ') LIKE ANY ('{%ATTEMPTED%DLQ%, %FAILED DLQ%, %LEASE_EXPIRED DLQ%}') THEN 'failed'
                ELSE 'unsent' END;
END $$;

-- ON CONFLICT would lock each row before it updates it, which writes half as much WAL again. So writers take turns.
CREATE FUNCTION webhook_add_outcomes(changes webhook_outcomes[]) RETURNS void
LANGUAGE sql SET enable_seqscan = off SET enable_nestloop = on SET enable_hashjoin = off SET enable_mergejoin = off AS $$
SELECT pg_advisory_xact_lock(hashtextextended('webhook_outcomes', 0));
MERGE INTO webhook_outcomes o
USING unnest(changes) n
   ON (o.minutes, o.starts_at, o.tenant, o.subscription_id) = (n.minutes, n.starts_at, n.tenant, n.subscription_id)
 WHEN NOT MATCHED THEN INSERT VALUES (n.starts_at, n.minutes, n.tenant, n.subscription_id, n.slots, n.totals)
 -- Most changes are to the last slot alone.
 WHEN MATCHED AND n.slots = o.slots[cardinality(o.slots):] THEN UPDATE
  SET totals[cardinality(o.slots)][1] = o.totals[cardinality(o.slots)][1] + n.totals[1][1],
      totals[cardinality(o.slots)][2] = o.totals[cardinality(o.slots)][2] + n.totals[1][2],
      totals[cardinality(o.slots)][3] = o.totals[cardinality(o.slots)][3] + n.totals[1][3]
 WHEN MATCHED THEN UPDATE
  SET (slots, totals) = (
      -- The slots before the first change stay as they are.
      SELECT o.slots[:min(k.kept)] || array_agg(s.slot),
             o.totals[:min(k.kept)] || array_agg(ARRAY[coalesce(o.totals[s.old][1], 0) + n.totals[s.new][1],
                                                       coalesce(o.totals[s.old][2], 0) + n.totals[s.new][2],
                                                       coalesce(o.totals[s.old][3], 0) + n.totals[s.new][3]])
        FROM (SELECT width_bucket((n.slots[1] - 1)::smallint, o.slots) AS kept) k
       CROSS JOIN LATERAL (
             SELECT DISTINCT u.slot, width_bucket(u.slot, o.slots) AS old, width_bucket(u.slot, n.slots) AS new
               FROM (SELECT unnest(o.slots[k.kept + 1:] || n.slots) AS slot) u
              ORDER BY 1) s)
$$;

-- The lock keeps a tenant's removal and this apart, so the next statement sees every removal whose erasure has run.
-- The planner expects one row of each step, and would join a backlog's minutes in a loop. Lateral lookups still loop.
CREATE FUNCTION webhook_count_outcomes(delivery_ids uuid[], seqs integer[], states text[]) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
SET enable_seqscan = off SET enable_sort = on SET enable_nestloop = off SET jit = off AS $$
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('webhook_outcomes', 0));
    PERFORM webhook_add_outcomes(ARRAY(
        WITH
        -- What each row does to its delivery's outcome. A success at the first attempt needs no look at its trail.
        moves AS MATERIALIZED (
            SELECT n.id,
                   CASE WHEN n.seq = 1 THEN '{none, open}'
                        WHEN n.seq = 5 AND n.state = 'DELIVERED' THEN '{open, arrived}'
                        ELSE ARRAY[webhook_outcome(n.id, n.seq - 1), webhook_outcome(n.id, n.seq)] END AS move
              FROM (SELECT unnest(delivery_ids) AS id, unnest(seqs) AS seq, unnest(states) AS state) n
        ),
        by_delivery AS (
            SELECT m.id, sum((m.move[2] = 'arrived')::int - (m.move[1] = 'arrived')::int)::int AS arrived,
                   sum((m.move[2] = 'failed')::int - (m.move[1] = 'failed')::int)::int AS failed,
                   sum((m.move[2] = 'open')::int - (m.move[1] = 'open')::int)::int AS open
              FROM moves m
             GROUP BY m.id
        ),
        by_minute AS MATERIALIZED (
            SELECT coalesce(d.tenant, '') AS tenant, d.subscription_id, date_bin('1 minute', d.created_at, 'epoch') AS minute,
                   sum(m.arrived)::int AS arrived, sum(m.failed)::int AS failed, sum(m.open)::int AS open
              FROM by_delivery m
             CROSS JOIN LATERAL (
                   SELECT d.tenant, d.subscription_id, d.created_at FROM webhook_deliveries d
                    WHERE d.id = m.id AND fencepost_has_outcome(d.event_type) OFFSET 0) d
             GROUP BY 1, 2, 3
        ),
        -- A removed tenant's counts do not come back, even once its id is used again.
        kept AS MATERIALIZED (
            SELECT * FROM by_minute m
             WHERE (m.arrived, m.failed, m.open) <> (0, 0, 0)
               AND (SELECT true FROM webhook_tenants t
                     WHERE t.id = m.tenant
                       AND (t.removed_at IS NOT NULL OR t.recreated_at IS NOT NULL AND t.recreated_at > (
                            SELECT s.removed_at FROM webhook_subscriptions s WHERE s.id = m.subscription_id))) IS NULL
        ),
        -- A batch has many subscriptions, but few minutes.
        places AS MATERIALIZED (
            SELECT m.minute, l.starts_at, l.minutes,
                   CASE l.minutes WHEN 43200 THEN extract(month FROM m.minute AT TIME ZONE 'UTC') - 1
                                  ELSE div(extract(epoch FROM m.minute - l.starts_at), 60 * l.minutes) END::smallint AS slot
              FROM (SELECT DISTINCT minute FROM kept) m
             CROSS JOIN LATERAL (
                   VALUES (1, date_bin('10 minutes', m.minute, 'epoch'), (SELECT fencepost_now() - interval '27 hours')),
                          (60, date_trunc('day', m.minute, 'UTC'), (SELECT expired_upto - interval '24 hours' FROM webhook_rollup_progress)),
                          (1440, date_trunc('month', m.minute, 'UTC'), '-infinity'),
                          (43200, date_trunc('year', m.minute, 'UTC'), '-infinity')) AS l(minutes, starts_at, expired_upto)
             WHERE l.starts_at > l.expired_upto
        ),
        by_slot AS (
            SELECT p.starts_at, p.minutes, m.tenant, m.subscription_id, p.slot,
                   sum(m.arrived)::int AS arrived, sum(m.failed)::int AS failed, sum(m.open)::int AS open
              FROM (SELECT * FROM kept
                    UNION ALL
                    SELECT '', '00000000-0000-0000-0000-000000000000', k.minute,
                           sum(k.arrived)::int, sum(k.failed)::int, sum(k.open)::int
                      FROM kept k GROUP BY k.minute) m
              JOIN places p ON p.minute = m.minute
             GROUP BY 2, 1, 3, 4, 5
        ),
        running AS (
            SELECT s.starts_at, s.minutes, s.tenant, s.subscription_id, s.slot,
                   ARRAY[sum(s.arrived) OVER so_far, sum(s.failed) OVER so_far, sum(s.open) OVER so_far] AS totals
              FROM by_slot s
            WINDOW so_far AS (PARTITION BY s.minutes, s.starts_at, s.tenant, s.subscription_id ORDER BY s.slot)
        )
        SELECT (r.starts_at, r.minutes, r.tenant, r.subscription_id,
                array_agg(r.slot ORDER BY r.slot), array_agg(r.totals ORDER BY r.slot))::webhook_outcomes
          FROM running r
         GROUP BY r.minutes, r.starts_at, r.tenant, r.subscription_id));
END $$;

CREATE FUNCTION webhook_erase_outcomes() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET enable_seqscan = off SET jit = off AS $$
DECLARE
    gone webhook_outcomes;
BEGIN
    PERFORM pg_advisory_xact_lock(hashtextextended('webhook_outcomes', 0));
    FOR gone IN
        WITH RECURSIVE spans AS (
            (SELECT o.minutes, o.starts_at FROM webhook_outcomes o ORDER BY 1, 2 LIMIT 1)
            UNION ALL
            SELECT n.* FROM spans s
             CROSS JOIN LATERAL (SELECT o.minutes, o.starts_at FROM webhook_outcomes o
                                  WHERE (o.minutes, o.starts_at) > (s.minutes, s.starts_at) ORDER BY 1, 2 LIMIT 1) n
        )
        DELETE FROM webhook_outcomes WHERE ctid = ANY (ARRAY(
            SELECT o.ctid FROM spans s
             CROSS JOIN LATERAL (SELECT o.ctid FROM webhook_outcomes o
                                  WHERE (o.minutes, o.starts_at, o.tenant) = (s.minutes, s.starts_at, NEW.id) OFFSET 0) o))
        RETURNING *
    LOOP
        gone.tenant := '';
        gone.subscription_id := '00000000-0000-0000-0000-000000000000';
        gone.totals := ARRAY(SELECT ARRAY[-gone.totals[n][1], -gone.totals[n][2], -gone.totals[n][3]]
                               FROM generate_subscripts(gone.slots, 1) AS n);
        PERFORM webhook_add_outcomes(ARRAY[gone]);
    END LOOP;
    RETURN NULL;
END $$;

CREATE TRIGGER webhook_tenants_outcomes AFTER UPDATE OF removed_at ON webhook_tenants
    FOR EACH ROW WHEN (NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL) EXECUTE FUNCTION webhook_erase_outcomes();
