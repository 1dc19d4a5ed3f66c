-- Note the first day of UTC from which retention has deleted no delivery. Three things can show that it has.
WITH
hours AS NOT MATERIALIZED (
    SELECT r.starts_at, r.received FROM webhook_rollups r
     WHERE r.subscription_id = '00000000-0000-0000-0000-000000000000' AND r.minutes = 60
),
traces AS (
    SELECT (SELECT min(r.starts_at) FROM webhook_rollups r
             WHERE r.subscription_id = '00000000-0000-0000-0000-000000000000') AS oldest,
           (SELECT f.received > 0 FROM webhook_forgotten_figures f) AS has_forgotten,
           (SELECT to_timestamp(('x' || left(replace(greatest(r.passed_id, r.last_id)::text, '-', ''), 12))::bit(48)::bigint / 1000.0)
              FROM webhook_retention r) AS passed
),
lost (upto) AS (
    -- Retention has passed a time at which there was traffic already.
    SELECT t.passed FROM traces t WHERE t.oldest < t.passed OR t.has_forgotten
    UNION ALL
    -- Statistics have expired. This and the next also hold if the retention was raised since.
    SELECT date_trunc('day', coalesce(t.oldest, fencepost_now()), 'UTC') FROM traces t WHERE t.has_forgotten
    UNION ALL
    -- Statistics outlast their deliveries by a day, and count some that are gone.
    SELECT h.starts_at + interval '1 hour'
      FROM traces t JOIN hours h ON h.starts_at < t.oldest + interval '26 hours'
     WHERE h.received > (SELECT count(*) FROM webhook_deliveries d
                          WHERE d.id >= fencepost_uuid7_floor(h.starts_at - interval '1 minute')
                            AND d.id < fencepost_uuid7_floor(h.starts_at + interval '61 minutes'))
)
UPDATE webhook_rollup_progress p
   SET outcomes_since = greatest(p.outcomes_since, (
           SELECT date_trunc('day', max(l.upto) + interval '23:59:59.999999', 'UTC') FROM lost l));
