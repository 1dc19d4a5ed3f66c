CREATE OR REPLACE FUNCTION fencepost_address_fault(for_tenant text, for_subscription uuid, bound text) RETURNS text
LANGUAGE plpgsql STABLE AS $$
DECLARE
    space text;
BEGIN
    IF for_tenant IS NOT NULL THEN
        IF octet_length(for_tenant) > 128 OR for_tenant COLLATE "C" !~ '^[!-~]+$' THEN   -- most ids need no closer look
            IF NOT fencepost_is_short_text(for_tenant) THEN
                RETURN 'tenant must be 1 to 128 characters, without control characters';
            END IF;
            -- The spaces that Python's str.strip() removes, as UTF-8 in hex, which depends on no locale or encoding.
            space := '(?:20|c2a0|e19a80|e2808[0-9a]|e280af|e2819f|e38080)';
            IF encode(convert_to(for_tenant, 'UTF8'), 'hex') ~ format('^%1$s|%1$s$', space) THEN
                -- A tenant that only has events has no row.
                IF NOT EXISTS (SELECT FROM webhook_tenants t WHERE t.id = for_tenant)
                   AND (SELECT true FROM webhook_events e WHERE e.tenant BETWEEN for_tenant AND for_tenant
                         ORDER BY e.tenant, e.id LIMIT 1) IS NULL THEN
                    RETURN 'tenant must not begin or end with a space';
                END IF;
            END IF;
        END IF;
        IF for_tenant = '*' THEN
            RETURN 'tenant must name one tenant; * is for subscriptions';
        ELSIF for_tenant <> bound THEN
            RETURN 'tenant must be the one that this transaction is bound to';
        END IF;
        PERFORM FROM webhook_tenants t WHERE t.id = for_tenant AND t.removed_at IS NOT NULL;
        IF FOUND THEN
            RETURN 'tenant was removed; its events are refused until it is created again';
        END IF;
    END IF;
    IF for_subscription IS NOT NULL THEN
        IF (SELECT s.removed_at IS NULL AND (s.tenant IS NOT DISTINCT FROM for_tenant OR s.tenant = '*' AND bound IS NULL)
              FROM webhook_subscriptions s WHERE s.id = for_subscription) IS NOT TRUE THEN
            RETURN 'subscription must be the id of a subscription with the same tenant as the event';
        END IF;
    END IF;
    RETURN NULL;
END $$;
