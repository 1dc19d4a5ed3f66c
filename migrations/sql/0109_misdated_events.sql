-- The planner inlines this. It expects few rows to match an equality, but a third of them to match ">".
CREATE OR REPLACE FUNCTION fencepost_is_misdated(id uuid, created_at timestamptz) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
    SELECT sign(abs(('x' || encode(uuid_send(id), 'hex'))::bit(48)::bigint
                    - date_part('epoch', created_at - 'epoch'::timestamptz) * 1000) - 3599000) = 1
    $$;

CREATE OR REPLACE FUNCTION webhook_misdated_events(since timestamptz, until timestamptz)
RETURNS TABLE (id uuid, tenant text, created_at timestamptz)
    LANGUAGE sql STABLE ROWS 1
    AS $$
    SELECT e.*
      FROM (SELECT e.id, e.tenant, e.created_at FROM webhook_published_events e
             WHERE fencepost_is_misdated(e.id, e.created_at)
               AND e.created_at BETWEEN (SELECT coalesce(since, '-infinity')) AND (SELECT coalesce(until, 'infinity'))
            OFFSET 0) e
     WHERE e.id < (SELECT fencepost_uuid7_floor(greatest(since - interval '1 hour', 'epoch')))
        OR e.id >= (SELECT fencepost_uuid7_floor(until + interval '1 hour'))
    $$;

-- Other logins' transactions show no start time, so their ids are compared with that of the subscription's last change. Its age
-- is slightly negative if the caller began before it, and can be far below that once the counter has wrapped around.
CREATE OR REPLACE FUNCTION webhook_has_older_publisher(subscription uuid) RETURNS boolean
    LANGUAGE sql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
    WITH locks AS MATERIALIZED (SELECT * FROM pg_locks l WHERE l.granted AND l.pid IS DISTINCT FROM pg_backend_pid())
    SELECT EXISTS (
        SELECT FROM locks w
          JOIN locks t ON t.virtualtransaction = w.virtualtransaction AND t.locktype = 'transactionid'
          JOIN webhook_subscriptions s ON s.id = subscription AND age(s.xmin) BETWEEN -1000000 AND age(t.transactionid)
         WHERE w.relation = 'webhook_events'::regclass AND w.mode = 'RowExclusiveLock'
           AND w.database = (SELECT d.oid FROM pg_database d WHERE d.datname = current_database()))
    $$;
