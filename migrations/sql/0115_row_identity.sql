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
    taken integer[] := '{}';
    picked record;
BEGIN
    FOR n IN 1 .. cardinality(event_ids) LOOP
        -- A tenant that is moving has its keys on the new node before its events.
        IF EXISTS (SELECT FROM webhook_events e WHERE e.id = event_ids[n])
           OR (SELECT (k.event_id, k.key, k.tenant) = (event_ids[n], idempotency_keys[n], tenants[n])
                 FROM webhook_tenant_idempotency_keys k
                WHERE (k.key, k.tenant) >= (idempotency_keys[n], tenants[n]) ORDER BY k.key, k.tenant LIMIT 1) THEN
            RETURN QUERY SELECT n, true, (SELECT k.mac FROM webhook_tenant_idempotency_keys k
                                           WHERE k.key = idempotency_keys[n] AND k.tenant = tenants[n]), NULL::text;
            CONTINUE;
        END IF;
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
