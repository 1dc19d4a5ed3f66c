ALTER TABLE webhook_source_refusals ADD COLUMN mac bytea, ADD COLUMN original_id uuid;

-- It also returns the rows whose id is taken, in the form of a repeated key, which 0.5.0 accepts.
CREATE OR REPLACE FUNCTION webhook_relay_events(
    event_ids uuid[], event_types text[], content_types text[], idempotency_keys text[], payload_bytes integer[], key_ids text[],
    sealed bytea[], macs bytea[], at_node text, tenants text[], subscriptions uuid[], sealed_refs bytea[],
    published_at timestamptz[], traceparents text[])
RETURNS TABLE (place integer, is_alike boolean, first_mac bytea, refusal text)
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT SET plan_cache_mode = force_generic_plan SET enable_seqscan = off
SET jit = off AS $$
#variable_conflict use_variable
DECLARE
    max_bytes CONSTANT integer := (SELECT s.max_payload_bytes FROM webhook_publish_settings s);
    taken integer[] := ARRAY(SELECT generate_series(1, cardinality(event_ids)));
BEGIN
    FOR place, is_alike, first_mac, refusal IN
        WITH faults AS MATERIALIZED (
            SELECT * FROM (SELECT a.*, fencepost_address_fault(a.tenant, a.subscription, NULL) AS fault
                             FROM (SELECT DISTINCT * FROM unnest(tenants, subscriptions)) a(tenant, subscription) OFFSET 0) a
             WHERE a.fault IS NOT NULL
        ),
        checked AS (
            -- A tenant that is moving has its keys on the new node before its events.
            SELECT r.n, r.key, r.tenant,
                   ((SELECT true FROM webhook_events e WHERE e.id = r.id)
                    OR (SELECT (k.event_id, k.key, k.tenant) = (r.id, r.key, r.tenant) FROM webhook_tenant_idempotency_keys k
                         WHERE (k.key, k.tenant) >= (r.key, r.tenant) ORDER BY k.key, k.tenant LIMIT 1)) IS TRUE AS is_stored,
                   coalesce(fencepost_event_fault(r.type, r.content_type, r.key, r.size, max_bytes, false),
                            (SELECT f.fault FROM faults f
                              WHERE (f.tenant, f.subscription) IS NOT DISTINCT FROM (r.tenant, r.subscription))) AS fault
              FROM unnest(event_ids, event_types, content_types, idempotency_keys, payload_bytes, tenants, subscriptions)
                   WITH ORDINALITY AS r(id, type, content_type, key, size, tenant, subscription, n)
            OFFSET 0
        )
        SELECT c.n, c.is_stored, (SELECT k.mac FROM webhook_tenant_idempotency_keys k WHERE k.key = c.key AND k.tenant = c.tenant),
               CASE WHEN NOT c.is_stored THEN c.fault END
          FROM checked c WHERE c.is_stored OR c.fault IS NOT NULL
    LOOP
        taken := array_remove(taken, place);
        RETURN NEXT;
    END LOOP;
    IF taken = '{}' THEN
        RETURN;
    ELSIF cardinality(taken) < cardinality(event_ids) THEN
        SELECT array_agg(event_ids[n]), array_agg(event_types[n]), array_agg(content_types[n]), array_agg(idempotency_keys[n]),
               array_agg(payload_bytes[n]), array_agg(key_ids[n]), array_agg(sealed[n]), array_agg(macs[n]), array_agg(tenants[n]),
               array_agg(subscriptions[n]), array_agg(sealed_refs[n]), array_agg(published_at[n]), array_agg(traceparents[n])
          INTO event_ids, event_types, content_types, idempotency_keys,
               payload_bytes, key_ids, sealed, macs, tenants,
               subscriptions, sealed_refs, published_at, traceparents
          FROM unnest(taken) n;
    END IF;

    FOR place, is_alike, first_mac, refusal IN
        SELECT taken[t.place], t.is_alike, t.first_mac, t.refusal
          FROM fencepost_take_in_for(
                   event_ids, event_types, content_types, idempotency_keys, payload_bytes, '{}', key_ids, sealed,
                   macs, at_node, tenants, subscriptions, '{}', sealed_refs, false, published_at, traceparents) t
         WHERE t.is_duplicate OR t.refusal IS NOT NULL
    LOOP
        IF refusal IS NOT NULL THEN   -- a removal has committed since the check, and nothing was written
            RAISE EXCEPTION USING ERRCODE = 'invalid_parameter_value', MESSAGE = refusal;
        END IF;
        RETURN NEXT;
    END LOOP;
END $$;
