-- Users and API tokens. Passwords (argon2id) and token secrets are stored as hashes.

-- name: user_columns
u.id, u.name, u.role, u.disabled_at, u.created_at, u.issuer

-- name: add_user
INSERT INTO webhook_users AS u (id, name, name_key, password_hash, role)
VALUES (fencepost_uuid7(fencepost_now()), %(name)s, %(name_key)s, %(password_hash)s, %(role)s)
ON CONFLICT (name_key) DO NOTHING
RETURNING {user_columns}

-- name: add_sso_user
-- Add nothing if the name is taken, or if a concurrent login has already added this person.
INSERT INTO webhook_users AS u (id, name, name_key, password_hash, role, issuer, subject)
VALUES (fencepost_uuid7(fencepost_now()), %(name)s, %(name_key)s, '!', %(role)s, %(issuer)s, %(subject)s)
ON CONFLICT DO NOTHING
RETURNING {user_columns}

-- name: lock_sso_user
SELECT {user_columns} FROM webhook_users u WHERE u.issuer = %(issuer)s AND u.subject = %(subject)s FOR NO KEY UPDATE

-- name: list_users
SELECT {user_columns} FROM webhook_users u ORDER BY u.name_key

-- name: get_user_by_name
SELECT {user_columns} FROM webhook_users u WHERE u.name_key = %(name_key)s

-- name: get_user_by_id
SELECT {user_columns} FROM webhook_users u WHERE u.id = %(id)s

-- name: lock_user
SELECT {user_columns} FROM webhook_users u WHERE u.id = %(id)s FOR NO KEY UPDATE

-- name: lock_admins
-- Lock all enabled admins.
-- If two admins demote each other concurrently, the second then sees that only one admin is left.
SELECT u.id FROM webhook_users u WHERE u.role = 'admin' AND u.disabled_at IS NULL ORDER BY u.id FOR UPDATE

-- name: update_user
-- A NULL parameter leaves its column unchanged.
UPDATE webhook_users u
   SET role = coalesce(%(role)s, u.role), password_hash = coalesce(%(password_hash)s, u.password_hash),
       disabled_at = CASE WHEN %(disabled)s::boolean IS NULL THEN u.disabled_at
                          WHEN %(disabled)s THEN coalesce(u.disabled_at, fencepost_now()) END
 WHERE u.id = %(id)s
RETURNING {user_columns}

-- name: token_columns
id, name, role, scopes, created_at, expires_at, revoked_at, last_used_at, tenant, created_by

-- name: create_token
INSERT INTO webhook_api_tokens (id, name, credential_hash, role, scopes, expires_at, tenant, created_by, parent_id)
VALUES (fencepost_uuid7(fencepost_now()), %(name)s, %(secret_hash)s, %(role)s, %(scopes)s,
        least(fencepost_now() + %(life)s, %(ends_by)s), %(tenant)s, %(actor)s, %(parent_id)s)
RETURNING {token_columns}

-- name: add_given_token
INSERT INTO webhook_api_tokens (id, name, credential_hash, role, created_by)
VALUES (fencepost_uuid7(fencepost_now()), %(name)s, %(secret_hash)s, 'admin', %(actor)s)
ON CONFLICT (credential_hash) DO NOTHING
RETURNING {token_columns}

-- name: find_given_token
SELECT {token_columns} FROM webhook_api_tokens WHERE credential_hash = %(secret_hash)s

-- name: lock_token
-- Lock a token while it creates a child token.
-- A concurrent revocation then waits, and so lists the new child in the audit log.
SELECT {token_columns} FROM webhook_api_tokens WHERE id = %(id)s AND revoked_at IS NULL FOR SHARE

-- name: list_descendant_tokens
-- List a token's valid descendants.
-- The recursion passes through revoked tokens, because their children may still be valid.
WITH RECURSIVE
made AS MATERIALIZED (SELECT {token_columns}, parent_id FROM webhook_api_tokens WHERE parent_id IS NOT NULL),
children AS (
    SELECT * FROM made WHERE parent_id = %(id)s
    UNION
    SELECT m.* FROM made m JOIN children c ON m.parent_id = c.id
)
SELECT {token_columns} FROM children WHERE revoked_at IS NULL AND (expires_at IS NULL OR expires_at > fencepost_now())
 ORDER BY id

-- name: authenticate_token
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
found AS MATERIALIZED (
    SELECT {token_columns}
      FROM webhook_api_tokens k CROSS JOIN t
     WHERE k.credential_hash IN (%(secret_hash)s, %(customer_hash)s)
       AND {is_release_served}
       AND (%(id)s::uuid IS NULL OR k.id = %(id)s)   -- the text of a given token has no id
       AND k.revoked_at IS NULL AND (k.expires_at IS NULL OR k.expires_at > t.now)
),
used AS (
    UPDATE webhook_api_tokens k SET last_used_at = t.now
      FROM found f CROSS JOIN t
     WHERE k.id = f.id AND (f.last_used_at IS NULL OR f.last_used_at < t.now - interval '1 minute')
)
SELECT * FROM found

-- name: list_tokens
SELECT {token_columns} FROM webhook_api_tokens WHERE tenant IS NULL AND %(tenant)s::text IS NULL
UNION ALL
(SELECT {token_columns} FROM webhook_api_tokens
  WHERE tenant IS NOT NULL AND (%(tenant)s::text IS NULL OR tenant = %(tenant)s) ORDER BY id DESC LIMIT %(max_bound)s)
ORDER BY id DESC

-- name: revoke_token
UPDATE webhook_api_tokens SET revoked_at = fencepost_now()
 WHERE id = %(id)s AND revoked_at IS NULL
RETURNING {token_columns}

-- name: adopt_name_of_link
-- This comes before the link, whose trigger shares the row's lock. Two links that then changed it would deadlock.
INSERT INTO webhook_tenants AS t (id, name) VALUES (%(tenant)s, %(tenant_name)s)
    ON CONFLICT (id) DO UPDATE SET name = excluded.name
 WHERE t.name IS DISTINCT FROM excluded.name AND NOT t.is_name_fixed AND t.removed_at IS NULL

-- name: adopt_address_of_link
-- An address that we cannot write to is NULL, and ends the mail to the former one.
UPDATE webhook_tenants
   SET portal_contacts = jsonb_strip_nulls(portal_contacts || jsonb_build_object(%(user)s::text, %(user_email)s::text))
 WHERE id = %(tenant)s AND portal_contacts ->> %(user)s::text <> coalesce(%(user_email)s, '')

-- name: make_portal_link
WITH expired AS (
    DELETE FROM webhook_tenant_sessions
     WHERE credential_hash IN (SELECT credential_hash FROM webhook_tenant_sessions WHERE expires_at <= fencepost_now()
                           ORDER BY expires_at LIMIT 100 FOR UPDATE SKIP LOCKED)
)
INSERT INTO webhook_tenant_sessions (credential_hash, tenant, role, expires_at, session_life, ends_by,
                                     host_user, host_user_name, host_user_email, tenant_name, return_url)
VALUES (%(token_hash)s, %(tenant)s, %(role)s, least(fencepost_now() + %(life)s, %(ends_by)s),
        %(session_life)s, %(ends_by)s,
        %(user)s, %(user_name)s, %(user_email)s, %(tenant_name)s, %(return_url)s)
RETURNING id, expires_at

-- name: end_portal_sessions
DELETE FROM webhook_tenant_sessions
 WHERE tenant = %(tenant)s AND expires_at > fencepost_now() AND (%(user)s::text IS NULL OR host_user = %(user)s)

-- name: end_tenant_access
WITH sessions AS (DELETE FROM webhook_tenant_sessions WHERE tenant = %(tenant)s)
UPDATE webhook_api_tokens SET revoked_at = fencepost_now() WHERE tenant = %(tenant)s AND revoked_at IS NULL
