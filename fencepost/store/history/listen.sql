-- Finds new events by the transaction that published them. listen.py explains how.

-- name: read_snapshot_and_force_index
-- Disable sorts and sequential scans, so that the planner must use the index on written_in.
-- That index is empty until somebody runs `fencepost listen`, so its statistics are often stale.
SELECT date_part('epoch', now()) AS now, pg_snapshot_xmax(s)::text::bigint AS xmax,
       ARRAY(SELECT x::text::bigint FROM pg_snapshot_xip(s) AS x) AS running,
       set_config('enable_seqscan', 'off', true), set_config('enable_sort', 'off', true), set_config('jit', 'off', true)
  FROM pg_current_snapshot() AS s;

-- name: register_listener
SELECT webhook_listen(%(upto)s::bigint, %(xmax)s::bigint);

-- name: event_filter_condition
-- Match events as the fan-out does: an event addressed to one subscription ignores that subscription's event type
-- patterns, and the pattern '*' does not match Fencepost's own events.
-- IS NOT DISTINCT FROM keeps the planner off the index by tenant, which would scan the tenant's whole history.
    (%(tenant)s::text IS NOT DISTINCT FROM '*' OR e.tenant IS NOT DISTINCT FROM %(tenant)s::text)
AND CASE WHEN e.only_subscription_id IS NOT NULL
         THEN e.only_subscription_id = coalesce(%(sub)s::uuid, e.only_subscription_id)
         ELSE fencepost_takes_type(%(patterns)s::text[], e.event_type) END
AND (e.event_type LIKE ANY (%(asked)s::text[])
     OR replace(e.event_type, %(test_prefix)s, '') LIKE ANY (%(asked)s::text[]))
AND (%(sub)s::uuid IS NULL OR e.event_type <> ALL ((SELECT webhook_closed_types(%(tenant)s))::text[]))
AND NOT {is_type_on_hold(e.event_type)}
AND (SELECT p.is_discarded FROM webhook_published_events p WHERE p.id = e.id) IS NOT TRUE
-- Leave out rows that were restored from another cluster, whose transaction ids this cluster uses again.
AND e.created_at > to_timestamp(%(started_at)s) - interval '1 hour'

-- name: read_new_events
SELECT e.written_in, e.id, e.event_type, e.tenant, e.created_at, e.content_type, e.traceparent, e.tracestate,
       e.only_subscription_id IS NOT NULL AS is_for_one,
       (SELECT CASE WHEN u.is_mismatch THEN 'failed' ELSE 'waiting' END
          FROM webhook_unproven_events u WHERE u.event_id = e.id) AS schema_check
  FROM (SELECT e.*
          FROM unnest(%(ended)s::bigint[], %(read_to)s::uuid[]) AS t(xid, id)
         CROSS JOIN LATERAL (
               SELECT * FROM webhook_events e
                WHERE (e.written_in, e.id) > (t.xid, t.id) AND e.written_in <= t.xid AND {event_filter_condition}
                ORDER BY e.written_in, e.id LIMIT %(limit)s) e
        UNION ALL
        (SELECT * FROM webhook_events e
          WHERE e.written_in >= %(upto)s AND e.written_in <= %(last)s
            AND e.written_in <> ALL (%(running)s::bigint[]) AND {event_filter_condition}
          ORDER BY e.written_in, e.id LIMIT %(limit)s)) e
 ORDER BY e.written_in, e.id
 LIMIT %(limit)s;
