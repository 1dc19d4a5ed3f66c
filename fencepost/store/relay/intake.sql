-- Turns a source's outbox rows into events. Each statement commits by itself and is idempotent.

-- name: prepare
-- Runs on the owner node. Returns which of a batch's rows are already relayed or refused, which node each tenant lives on, and the
-- rules for publishing: the size limit, whether encryption is required, and the event types' schemas.
SELECT fencepost_now(), p.max_payload_bytes, p.require_sealed,
       ARRAY(SELECT i.id FROM unnest((SELECT %(ids)s)) AS i(id)
              WHERE (SELECT true FROM webhook_events e WHERE e.id = i.id)
                 OR (SELECT r.state <> 'retrying' FROM webhook_source_refusals r WHERE r.id = i.id)),
       (SELECT json_object_agg(t.id, t.node) FROM webhook_tenants t WHERE t.id = ANY (%(tenants)s) AND t.node IS NOT NULL),
       (SELECT json_object_agg(t.id, CASE WHEN t.removed_at IS NULL THEN date_part('epoch', fencepost_now() - t.created_at) END)
          FROM webhook_removals r JOIN webhook_tenants t ON t.id = r.tenant WHERE r.tenant = ANY (%(tenants)s)),
       (SELECT json_object_agg(t.name, t.schema::text) FROM webhook_event_types t
         WHERE t.name = ANY (%(types)s) AND t.validation = 'refuse'),
       EXISTS (SELECT FROM webhook_nodes)
  FROM webhook_sources s CROSS JOIN webhook_publish_settings p
 WHERE s.id = %(source_id)s
   AND s.fencing_token = %(fencing_token)s                     -- guard: the lease was lost
   AND {is_our_environment}                                    -- guard: a restore has put a copy under the worker

-- name: server
-- Identifies the PostgreSQL server's current run. The value changes with every restart, failover and restore, any of which may lose
-- commits.
concat(date_part('epoch', pg_postmaster_start_time()), ' ', 'webhook_events'::regclass::oid)

-- name: read_mark
SELECT m.fencing_token = %(fencing_token)s AND m.server = {server} FROM webhook_source_marks m WHERE m.source_id = %(source_id)s

-- name: raise_token
-- Stores on a node the fencing token of a worker's lease on a source, so that the node refuses the source's earlier lease
-- holders. Waits if an earlier holder is still writing a batch.
INSERT INTO webhook_source_marks AS m (source_id, fencing_token) VALUES (%(source_id)s, %(fencing_token)s)
    ON CONFLICT (source_id) DO UPDATE SET fencing_token = excluded.fencing_token
 WHERE m.source_id = excluded.source_id
   AND m.fencing_token <= excluded.fencing_token               -- guard: a later holder was here
RETURNING {server} AS server, m.server IS NOT DISTINCT FROM {server} AS is_intact, m.relayed_at

-- name: confirm_server
UPDATE webhook_source_marks SET server = %(server)s WHERE source_id = %(source_id)s

-- name: publish
-- Writes a batch of events. Returns no row if the node refuses the worker's lease on the source. Otherwise returns at least one
-- row: one for each refused event and each idempotency key that was already used.
WITH mark AS (
    UPDATE webhook_source_marks m SET relayed_at = greatest(fencepost_now(), m.relayed_at + interval '1 microsecond')
     WHERE m.source_id = %(source_id)s
       AND m.fencing_token = %(fencing_token)s                 -- guard: a later holder was here
       AND m.server = {server}                                 -- guard: older rows may have to be relayed again first
    RETURNING m.relayed_at
),
-- A row that was committed late keeps the time of its insert if a discard of unsent events covers that.
times AS (
    SELECT e.place,
           CASE WHEN i.at < p.at
                     AND EXISTS (SELECT FROM webhook_discard_rules r
                                  WHERE r.state <> 'CANCELLED' AND i.at >= r.since AND i.at < r.until
                                    AND p.at >= r.until AND fencepost_is_held(e.type, r.patterns))
                THEN i.at ELSE p.at END AS at
      FROM unnest(%(event_types)s::text[], %(ages)s, %(insert_ages)s) WITH ORDINALITY AS e(type, age, insert_age, place)
     CROSS JOIN fencepost_now() AS t(now)
     CROSS JOIN LATERAL (SELECT t.now - make_interval(secs => e.age)) p(at)
     CROSS JOIN LATERAL (SELECT t.now - make_interval(secs => e.insert_age)) i(at)
)
SELECT mark.relayed_at, r.place, r.is_alike, r.first_mac, r.refusal
  FROM mark
  LEFT JOIN LATERAL webhook_relay_events(
           %(ids)s, %(event_types)s, %(content_types)s, %(keys)s, %(sizes)s::integer[], %(key_ids)s, %(payloads)s, %(macs)s,
           CASE WHEN mark.relayed_at IS NOT NULL THEN %(node)s::text END, %(tenants)s, %(subscriptions)s::uuid[], %(refs)s,
           ARRAY(SELECT at FROM times ORDER BY place), %(traceparents)s) r ON true
