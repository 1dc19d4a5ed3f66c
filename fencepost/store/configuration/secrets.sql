-- Reads of a subscription's sealed columns and signing secrets.

-- name: read_sealed_urls
-- The URL of a managed subscription is a secret of the integration, and so not the tenant's to see.
SELECT id, endpoint_sealed FROM webhook_subscriptions
 WHERE id = ANY (%(ids)s) AND (NOT managed OR fencepost_tenant() IS NULL)

-- name: read_sealed_columns
SELECT endpoint_sealed, headers_sealed, oauth2_sealed, certificate_sealed FROM webhook_subscriptions WHERE id = %(id)s

-- name: read_valid_secrets
SELECT k.id, k.sealed
  FROM webhook_signing_secrets k
 WHERE k.subscription_id = %(id)s AND (k.expires_at IS NULL OR k.expires_at > fencepost_now())
 ORDER BY k.created_at DESC, k.id DESC

-- name: read_old_secrets_expiry
SELECT max(expires_at) FROM webhook_signing_secrets WHERE subscription_id = %(id)s AND expires_at > fencepost_now()

-- name: get_current_secret
SELECT id, sealed FROM webhook_signing_secrets WHERE subscription_id = %(id)s
 ORDER BY expires_at DESC NULLS FIRST LIMIT 1

-- name: list_public_keys
SELECT k.public_key, k.expires_at
  FROM webhook_signing_secrets k JOIN webhook_subscriptions s ON s.id = k.subscription_id AND s.removed_at IS NULL
 WHERE k.subscription_id = %(id)s AND k.public_key IS NOT NULL
   AND (k.expires_at IS NULL OR k.expires_at > fencepost_now())
 ORDER BY k.created_at DESC, k.id DESC
