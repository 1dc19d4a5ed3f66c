-- Subscriptions.
-- Callers lock the row before changing it, so changes are serialized.
-- option_columns stands for the columns of options.SubscriptionOptions.
-- written_columns stands for those that a statement writes, and written_values for their parameters.

-- name: subscription_columns
id, {option_columns}, endpoint_origin, endpoint_masked, header_names, state,
fencepost_pause_reason(id, paused_reason) AS paused_reason,
created_at, removed_at, oauth2, certificate_subject, certificate_expires_at, former_signatures, off_at, version,
CASE WHEN state <> 'active' OR removed_at IS NOT NULL THEN stop_cause END AS stop_cause

-- name: generate_ids
-- Generate the ids of a subscription and its secret before the insert, because sealed values are bound to these ids.
SELECT fencepost_uuid7(fencepost_now()) AS id, fencepost_uuid7(fencepost_now()) AS secret_id

-- name: add_subscription
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
added AS (
    INSERT INTO webhook_subscriptions
           (id, {written_columns}, event_type_patterns, endpoint_sealed, endpoint_origin,
            endpoint_masked, headers_sealed, header_names,
            oauth2, oauth2_sealed, certificate_subject, certificate_expires_at, certificate_sealed,
            created_at, updated_at)
    SELECT %(id)s, {written_values}, %(event_type_patterns)s, %(endpoint_sealed)s,
           %(endpoint_origin)s, %(endpoint_masked)s,
           %(headers_sealed)s, %(header_names)s, %(oauth2)s, %(oauth2_sealed)s, %(certificate_subject)s,
           %(certificate_expires_at)s, %(certificate_sealed)s, t.now, t.now
      FROM t
    RETURNING {subscription_columns}
),
secret AS (
    INSERT INTO webhook_signing_secrets (id, subscription_id, sealed, public_key, created_at)
    SELECT %(secret_id)s, a.id, %(secret_sealed)s, %(public_key)s, t.now FROM added a CROSS JOIN t
)
SELECT {subscription_columns} FROM added

-- name: get_subscription
SELECT {subscription_columns} FROM webhook_subscriptions WHERE id = %(id)s

-- name: find_by_name
SELECT {subscription_columns} FROM webhook_subscriptions
 WHERE name = %(name)s AND removed_at IS NULL AND (%(tenants)s::text[] IS NULL OR tenant = ANY (%(tenants)s))
 ORDER BY coalesce(tenant, '*') <> '*', id LIMIT %(maximum)s

-- name: list_ids_by_name
SELECT id FROM webhook_subscriptions WHERE name = %(name)s AND tenant = %(tenant)s AND removed_at IS NULL

-- name: lock_subscription_name
-- Serialize adding subscriptions with the same name.
-- A unique index cannot prevent duplicates (the same name, tenant and URL), because the URLs are sealed.
SELECT pg_advisory_xact_lock(hashtextextended('webhook_subscriptions ' || %(name)s, 0))

-- name: serialize_tenant_limit_checks
-- Serialize the checks of a tenant's limits on endpoints and test events.
-- The lock is a statement of its own, so that the count that follows sees what the previous lock holder committed.
SELECT pg_advisory_xact_lock(hashtextextended('webhook_tenants allowance ' || %(tenant)s, 0))

-- name: read_endpoint_usage
SELECT (SELECT t.max_endpoints FROM webhook_tenants t WHERE t.id = %(tenant)s), count(*), count(*) FILTER (WHERE state <> 'off')
  FROM webhook_subscriptions WHERE tenant = %(tenant)s AND removed_at IS NULL AND NOT managed

-- name: list_active_and_stopped_ids
SELECT array_agg(id) FILTER (WHERE state = 'active' AND removed_at IS NULL),
       array_agg(id) FILTER (WHERE state <> 'active' OR removed_at IS NOT NULL)
  FROM webhook_subscriptions WHERE tenant = %(tenant)s

-- name: count_recent_test_events
-- Count the last minute's test events among the tenant's newest 1000 audit entries,
-- because the audit log has no index on time.
SELECT count(*)
  FROM (SELECT * FROM webhook_operator_actions WHERE tenant = %(tenant)s ORDER BY id DESC LIMIT 1000) a
 WHERE action = 'subscription.test' AND outcome = 'done' AND created_at > fencepost_now() - interval '1 minute'

-- name: list_possible_duplicates
SELECT id FROM webhook_subscriptions
 WHERE name = %(name)s AND endpoint_masked = %(endpoint_masked)s AND removed_at IS NULL AND {of_tenant}
 ORDER BY id

-- name: list_subscriptions
SELECT {subscription_columns}
  FROM webhook_subscriptions
 WHERE (removed_at IS NULL OR %(with_removed)s) AND {of_tenant} AND {of_metadata} AND {keyset}
 ORDER BY {order}
 LIMIT %(limit)s

-- name: tenant_condition
tenant = %(tenant)s

-- name: metadata_condition
metadata @> %(metadata)s

-- name: has_no_tenant
tenant IS NULL

-- name: lock_subscription
SELECT {subscription_columns} FROM webhook_subscriptions WHERE id = %(id)s AND removed_at IS NULL FOR NO KEY UPDATE

-- name: is_confined_to_tenant
SELECT fencepost_tenant() IS NOT NULL

-- name: update_subscription
-- A NULL parameter for the URL or the header names leaves the sealed URL or headers unchanged.
UPDATE webhook_subscriptions
   SET ({written_columns}) = ({written_values}), event_type_patterns = %(event_type_patterns)s,
       endpoint_sealed = coalesce(%(endpoint_sealed)s, endpoint_sealed),
       endpoint_origin = coalesce(%(endpoint_origin)s, endpoint_origin),
       endpoint_masked = coalesce(%(endpoint_masked)s, endpoint_masked),
       headers_sealed = CASE WHEN %(header_names)s::text[] IS NULL THEN headers_sealed ELSE %(headers_sealed)s END,
       header_names = coalesce(%(header_names)s, header_names),
       oauth2 = CASE WHEN %(keeps_oauth2)s THEN oauth2 ELSE %(oauth2)s END,
       oauth2_sealed = CASE WHEN %(keeps_oauth2)s THEN oauth2_sealed ELSE %(oauth2_sealed)s END,
       certificate_subject = CASE WHEN %(keeps_certificate)s THEN certificate_subject ELSE %(certificate_subject)s END,
       certificate_expires_at = CASE WHEN %(keeps_certificate)s THEN certificate_expires_at
                                     ELSE %(certificate_expires_at)s END,
       certificate_sealed = CASE WHEN %(keeps_certificate)s THEN certificate_sealed ELSE %(certificate_sealed)s END,
       former_signatures = %(former_signatures)s,
       config_version = config_version + 1, updated_at = fencepost_now()
 WHERE id = %(id)s
   AND removed_at IS NULL                              -- guard: not removed
RETURNING {subscription_columns}

-- name: stop_subscription
-- Pause a subscription, or turn it off.
UPDATE webhook_subscriptions s
   SET state = %(target)s, stop_cause = %(cause)s, paused_reason = %(reason)s,
       paused_at = fencepost_now(), updated_at = fencepost_now()
 WHERE id = %(id)s
   AND {subscription_state} = ANY (%(sources)s)                     -- guard: stopped once; the first reason stays
RETURNING {subscription_columns}

-- name: automatic_stop_ctes
-- CTEs that stop the subscriptions in the caller's CTE "to_stop".
-- A locked one is skipped, so that it cannot block a worker.
stoppable AS MATERIALIZED (
    SELECT s.id, w.reason, CASE WHEN s.off_when_gone AND {cause} = 'gone' THEN 'off' ELSE 'paused' END AS target
      FROM to_stop w, webhook_subscriptions s
     WHERE s.id = w.id
       AND {subscription_state} = ANY ({sources})                   -- guard: paused once
       AND (s.resumed_at > w.judged_resumed_at) IS NOT TRUE   -- guard: not resumed meanwhile
       FOR NO KEY UPDATE OF s SKIP LOCKED
),
paused AS (
    UPDATE webhook_subscriptions s
       SET state = g.target, stop_cause = {cause}, paused_reason = g.reason, paused_at = t.now, updated_at = t.now
      FROM stoppable g CROSS JOIN t
     WHERE s.id = g.id
    RETURNING s.id, s.paused_reason
),
noted AS (
    INSERT INTO webhook_operator_actions (actor, action, target, params, affected, outcome)
    SELECT 'worker ' || %(worker_id)s, 'subscription.pause', p.id::text,
           jsonb_build_object('reason', p.paused_reason), 1, 'done'
      FROM paused p
)

-- name: resume_subscription
UPDATE webhook_subscriptions s
   SET state = 'active', paused_reason = NULL, resumed_at = fencepost_now(), updated_at = fencepost_now()
 WHERE id = %(id)s
   AND {subscription_state} = ANY (%(sources)s)                     -- guard: resumed once
RETURNING {subscription_columns}

-- name: remove_subscription
UPDATE webhook_subscriptions s
   SET removed_at = fencepost_now(), stop_cause = %(cause)s, config_version = config_version + 1,
       updated_at = fencepost_now()
 WHERE id = %(id)s
   AND {subscription_state} = ANY (%(sources)s)                     -- guard: removed once
   AND config_version = coalesce(%(config_version)s, config_version)   -- guard: not edited meanwhile
RETURNING {subscription_columns}

-- name: rotate_signing_secret
-- Add a signing secret.
-- The two newest old secrets stay valid for at most the period `overlap`, and the rest expire now.
-- Those in `replaced` expire now too, and take neither of the two places.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
old AS MATERIALIZED (
    SELECT k.id, k.id = ANY (%(replaced)s::uuid[]) AS is_replaced,
           row_number() OVER (ORDER BY k.id = ANY (%(replaced)s::uuid[]), k.created_at DESC, k.id DESC) AS place
      FROM webhook_signing_secrets k CROSS JOIN t
     WHERE k.subscription_id = %(id)s AND (k.expires_at IS NULL OR k.expires_at > t.now)
),
aged AS (
    UPDATE webhook_signing_secrets k
       SET expires_at = CASE WHEN o.place <= 2 AND NOT o.is_replaced AND %(overlap)s > interval '0'
                             THEN least(k.expires_at, t.now + %(overlap)s) ELSE 'epoch' END
      FROM old o CROSS JOIN t
     WHERE k.id = o.id
),
added AS (
    INSERT INTO webhook_signing_secrets (id, subscription_id, sealed, public_key, created_at)
    SELECT %(secret_id)s, %(id)s, %(secret_sealed)s, %(public_key)s, t.now FROM t
)
UPDATE webhook_subscriptions
   SET config_version = config_version + 1, version = version + 1, updated_at = t.now
  FROM t
 WHERE id = %(id)s
RETURNING version

-- name: revoke_old_secrets
-- Expire the old signing secrets now. Raising config_version makes workers reload the secrets with their next batch.
-- A secret that is ended gets a time long past, so that setting the clock back cannot revive it.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
ended AS (
    UPDATE webhook_signing_secrets k SET expires_at = 'epoch'
      FROM t
     WHERE k.subscription_id = %(id)s AND k.expires_at > t.now
    RETURNING k.id
)
UPDATE webhook_subscriptions
   SET config_version = config_version + 1, version = version + (SELECT count(*) FROM ended), updated_at = t.now
  FROM t
 WHERE id = %(id)s
RETURNING (SELECT count(*) FROM ended) AS ended
