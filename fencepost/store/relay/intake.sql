-- Turns a source's outbox rows into events. Each statement commits by itself and is idempotent.

-- name: read_batch_facts
-- Returns which of a batch's event ids are taken, which of its tenants were removed, and the rules for publishing:
-- the size limit, whether encryption is required, whether to compress, and the event types' schemas.
SELECT fencepost_now(), p.max_payload_bytes, p.require_sealed, p.compress,
       s.created_at, ARRAY({taken_ids_query}),
       (SELECT json_object_agg(t.id, CASE WHEN t.removed_at IS NULL
                                          THEN date_part('epoch', fencepost_now() - t.created_at) END)
          FROM webhook_removals r JOIN webhook_tenants t ON t.id = r.tenant WHERE r.tenant = ANY (%(tenants)s)),
       (SELECT json_object_agg(t.name, t.schema::text) FROM webhook_event_types t
         WHERE t.name = ANY (%(types)s) AND t.validation = 'refuse'),
       (SELECT json_object_agg(t.name, date_part('epoch', fencepost_now() - r.until) ORDER BY r.until)
          FROM unnest(%(undated_types)s::text[]) t(name)
          JOIN webhook_discard_rules r ON r.state <> 'CANCELLED' AND r.until <= fencepost_now()
                                      AND fencepost_is_held(t.name, r.patterns))
  FROM webhook_sources s CROSS JOIN webhook_publish_settings p
 WHERE s.id = %(source_id)s
   AND s.fencing_token = %(fencing_token)s                     -- guard: the lease was lost
   AND {is_environment_accepted}                                    -- guard: a restore has put a copy under the worker

-- name: taken_ids_query
-- The ids that an event or a refused row has, or from which its id may be derived: see fencepost/relay/identity.py.
SELECT i.id
  FROM (SELECT id, (left(id::text, 24) || '000000000000')::uuid, (left(id::text, 24) || 'ffffffffffff')::uuid
          FROM unnest((SELECT %(ids)s)) id OFFSET 0) AS i(id, lowest, highest)
 WHERE (SELECT true FROM webhook_events e WHERE e.id BETWEEN i.lowest AND i.highest ORDER BY e.id LIMIT 1)
    OR (SELECT true FROM webhook_source_refusals r WHERE r.id BETWEEN i.lowest AND i.highest ORDER BY r.id LIMIT 1)

-- name: list_stored_events
SELECT e.id, e.tenant, e.event_type, e.content_type, e.only_subscription_id AS subscription, e.idempotency_key,
       e.payload_bytes AS size, e.erased_at IS NOT NULL AS is_erased,
       (SELECT k.mac FROM webhook_idempotency_keys k
         WHERE k.key = e.idempotency_key AND k.tenant = coalesce(e.tenant, '') AND k.event_id = e.id) AS mac,
       r.sealed AS sealed_refs, r.clear AS clear_refs,
       %(now)s - date_part('epoch', (SELECT fencepost_now()) - e.created_at) AS published
  FROM webhook_events e
  LEFT JOIN LATERAL (SELECT r.sealed, r.clear FROM webhook_references r WHERE r.event_id = e.id LIMIT 1) r ON true
 WHERE e.id = ANY (%(ids)s)

-- name: list_stored_refusals
SELECT id, tenant, event_type, state, source_id = %(source_id)s AS is_ours, left_row_id, mac,
       %(now)s - date_part('epoch', (SELECT fencepost_now()) - published_at) AS published
  FROM webhook_source_refusals WHERE id = ANY (%(ids)s)

-- name: read_sealed_payload
SELECT (SELECT sealed FROM webhook_payloads WHERE event_id = %(id)s)

-- name: read_sealed_refused_row
SELECT (SELECT sealed FROM webhook_source_refusals WHERE id = %(id)s)

-- name: read_idempotency_key
SELECT k.event_id, k.mac, (SELECT e.only_subscription_id FROM webhook_events e WHERE e.id = k.event_id) AS subscription
  FROM webhook_idempotency_keys k
 WHERE k.key = %(key)s AND k.tenant = coalesce(%(tenant)s, '')

-- name: server_run_id
-- Identifies the PostgreSQL server's current run.
-- The value changes with every restart, failover and restore, any of which may lose commits.
concat(date_part('epoch', pg_postmaster_start_time()), ' ', 'webhook_events'::regclass::oid)

-- name: is_source_lease_accepted
SELECT m.fencing_token = %(fencing_token)s AND m.server = {server_run_id} FROM webhook_source_marks m
 WHERE m.source_id = %(source_id)s

-- name: store_fencing_token
-- Stores the fencing token of a worker's lease on a source, so that the source's earlier lease holders are refused.
-- Waits if an earlier holder is still writing a batch.
INSERT INTO webhook_source_marks AS m (source_id, fencing_token) VALUES (%(source_id)s, %(fencing_token)s)
    ON CONFLICT (source_id) DO UPDATE SET fencing_token = excluded.fencing_token
 WHERE m.source_id = excluded.source_id
   AND m.fencing_token <= excluded.fencing_token               -- guard: a later holder was here
RETURNING {server_run_id} AS server, m.server IS NOT DISTINCT FROM {server_run_id} AS is_intact, m.relayed_at

-- name: accept_events_again
UPDATE webhook_source_marks SET server = %(server)s WHERE source_id = %(source_id)s

-- name: publish_batch
-- Writes a batch of events.
-- Returns no row if the worker's lease on the source is refused.
-- Otherwise returns at least one row: one for each refused event and each id or idempotency key that was already used.
-- It waits only briefly for a producer that holds a key, since all sources share a few connections.
WITH mark AS (
    UPDATE webhook_source_marks m SET relayed_at = greatest(fencepost_now(), m.relayed_at + interval '1 microsecond')
     WHERE m.source_id = %(source_id)s
       AND m.fencing_token = %(fencing_token)s                 -- guard: a later holder was here
       AND m.server = {server_run_id}                          -- guard: older rows may have to be relayed again first
    RETURNING m.relayed_at, set_config('lock_timeout', '250ms', true)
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
           %(ids)s, %(event_types)s, %(content_types)s, %(keys)s, %(sizes)s::integer[],
           %(key_ids)s, %(payloads)s, %(macs)s,
           CASE WHEN mark.relayed_at IS NOT NULL THEN %(node)s::text END, %(tenants)s,
           %(subscriptions)s::uuid[], %(refs)s,
           ARRAY(SELECT at FROM times ORDER BY place), %(traceparents)s) r ON true
