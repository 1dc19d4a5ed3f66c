-- Why a subscription is paused, as far as the caller may know. Its view cannot hide this, because tenants write the column.
-- A tenant reads the reasons that workers give, and those in its own audit log.
CREATE FUNCTION fencepost_pause_reason(subscription uuid, reason text) RETURNS text
    LANGUAGE plpgsql STABLE STRICT
    AS $$
BEGIN
    IF fencepost_tenant() IS NULL OR reason ~ '^(the endpoint answered 410 Gone|failing without one success since [-0-9: ]+ UTC)$' THEN
        RETURN reason;
    END IF;
    PERFORM FROM webhook_operator_actions o
      WHERE o.target = subscription::text AND o.action = 'subscription.pause' AND o.outcome = 'done' AND o.params ->> 'reason' = reason;
    RETURN CASE WHEN FOUND THEN reason ELSE 'paused by an operator' END;
END $$;
