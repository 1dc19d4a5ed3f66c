CREATE TABLE webhook_sources (
    id uuid PRIMARY KEY,
    name text COLLATE "C" NOT NULL CONSTRAINT source_name_is_unique UNIQUE,
    url_sealed bytea NOT NULL,
    address text NOT NULL,
    outbox_schema text NOT NULL,
    keep_seconds integer NOT NULL,
    paused_at timestamptz,
    created_at timestamptz NOT NULL DEFAULT fencepost_now(),
    worker_id text,
    fencing_token bigint NOT NULL DEFAULT 0,
    lease_expires_at timestamptz,
    problem text,
    backlog bigint,
    lag_seconds double precision NOT NULL DEFAULT 0,
    read_at timestamptz,
    caught_up_at timestamptz,
    clock_ahead double precision
);

CREATE TABLE webhook_source_marks (
    source_id uuid PRIMARY KEY,
    fencing_token bigint NOT NULL,
    server text,
    relayed_at timestamptz
);

CREATE TABLE webhook_source_refusals (
    id uuid PRIMARY KEY,
    source_id uuid NOT NULL CONSTRAINT refusal_of_source REFERENCES webhook_sources ON DELETE CASCADE,
    state text NOT NULL,
    tenant text COLLATE "C",
    event_type text,
    code text NOT NULL,
    reason text NOT NULL,
    sealed bytea,
    left_row_id bigint,
    published_at timestamptz NOT NULL,
    refused_at timestamptz NOT NULL DEFAULT fencepost_now()
);
ALTER TABLE webhook_source_refusals ALTER COLUMN sealed SET STORAGE EXTERNAL;

-- A source's list and count, and what its relay has to retry.
CREATE INDEX webhook_source_refusals_of_source ON webhook_source_refusals (source_id, state, published_at);
-- The rows that the relay has to delete in the source once they are discarded.
CREATE INDEX webhook_source_refusals_left ON webhook_source_refusals (source_id) WHERE left_row_id IS NOT NULL;
-- A tenant's erasure.
CREATE INDEX webhook_source_refusals_of_tenant ON webhook_source_refusals (tenant) WHERE state <> 'discarded';

ALTER TABLE webhook_events
    ADD COLUMN relayed_at timestamptz,
    DROP CONSTRAINT webhook_events_sealed_by_check,
    ADD CONSTRAINT webhook_events_sealed_by_check CHECK (sealed_by IN ('producer', 'fan-out', 'relay')) NOT VALID;

CREATE FUNCTION webhook_relay_events(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[],
    sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], sealed_refs bytea[],
    published_at timestamptz[], traceparents text[])
RETURNS TABLE (place integer, is_alike boolean, first_mac bytea, refusal text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
SET jit = off AS $$
#variable_conflict use_variable
DECLARE
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    taken integer[] := '{}';
    picked record;
BEGIN
    FOR n IN 1 .. cardinality(event_ids) LOOP
        -- A tenant that is moving has its keys on the new node before its events.
        CONTINUE WHEN EXISTS (SELECT FROM webhook_events e WHERE e.id = event_ids[n])
                   OR event_ids[n] = (SELECT k.event_id FROM webhook_tenant_idempotency_keys k
                                       WHERE (k.key, k.tenant) >= (idempotency_keys[n], tenants[n]) ORDER BY k.key, k.tenant LIMIT 1);
        refusal := coalesce(
            fencepost_event_fault(event_types[n], content_types[n], idempotency_keys[n], payload_bytes[n], max_bytes, false),
            fencepost_address_fault(tenants[n], subscriptions[n], NULL));
        IF refusal IS NULL THEN
            taken := taken || n;
        ELSE
            place := n;
            RETURN NEXT;
        END IF;
    END LOOP;
    IF taken = '{}' THEN
        RETURN;
    END IF;

    SELECT array_agg(event_ids[n]) AS ids, array_agg(event_types[n]) AS types, array_agg(content_types[n]) AS content_types,
           array_agg(idempotency_keys[n]) AS keys, array_agg(payload_bytes[n]) AS sizes, array_agg(key_ids[n]) AS key_ids,
           array_agg(sealed[n]) AS payloads, array_agg(macs[n]) AS macs, array_agg(tenants[n]) AS tenants,
           array_agg(subscriptions[n]) AS subscriptions, array_agg(sealed_refs[n]) AS refs,
           array_agg(published_at[n]) AS times, array_agg(traceparents[n]) AS traces
      INTO picked FROM unnest(taken) n;
    FOR place, is_alike, first_mac, refusal IN
        SELECT taken[t.place], t.is_alike, t.first_mac, t.refusal
          FROM fencepost_take_in_for(
                   picked.ids, picked.types, picked.content_types, picked.keys, picked.sizes, '{}', picked.key_ids, picked.payloads,
                   picked.macs, at_node, picked.tenants, picked.subscriptions, '{}', picked.refs, false, picked.times, picked.traces) t
         WHERE t.is_duplicate OR t.refusal IS NOT NULL
    LOOP
        IF refusal IS NOT NULL THEN   -- a removal has committed since the check, and nothing was written
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
