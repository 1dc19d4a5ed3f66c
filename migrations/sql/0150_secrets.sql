-- Mask what 0.8.0 has saved since revision 0140 began. Each change of a subscription has an audit entry.
WITH masked AS (
    UPDATE webhook_operator_actions SET params = webhook_mask_fields(params)
     WHERE id > (SELECT obj_description('webhook_mask_fields'::regproc, 'pg_proc')::bigint)
       AND action IN ('subscription.add', 'subscription.update') AND outcome = 'done'
    RETURNING target
)
UPDATE webhook_subscriptions SET endpoint_masked = webhook_mask_path(endpoint_masked)
 WHERE id = ANY (ARRAY(SELECT target::uuid FROM masked)) AND endpoint_masked <> webhook_mask_path(endpoint_masked);

-- oauth2_sealed has the whole client. This copy waited for the last step, because a form of 0.8.0 would save its masks.
UPDATE webhook_subscriptions SET oauth2 = webhook_mask_fields(oauth2) WHERE oauth2 IS NOT NULL;

DROP FUNCTION webhook_mask_new_trails;
DROP FUNCTION webhook_mask_trails;
DROP FUNCTION webhook_mask_redirect;
DROP FUNCTION webhook_mask_fields;
DROP FUNCTION webhook_mask_path;

-- These four scopes made portal links, which grant more than they do. The right stays, under its own name.
UPDATE webhook_api_tokens SET scopes = scopes || '{portal-links}'
 WHERE tenant IS NULL AND role = 'admin' AND scopes @> '{tenants,deliveries,replays,subscriptions}' AND 'portal-links' <> ALL (scopes);
