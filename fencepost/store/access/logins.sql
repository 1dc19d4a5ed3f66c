-- Login throttling, login links and sessions. Secrets are stored only as hashes.

-- name: find_user_and_password_hash
SELECT {user_columns}, u.password_hash FROM webhook_users u
 WHERE u.name_key = %(name_key)s AND u.disabled_at IS NULL AND u.issuer IS NULL

-- name: lock_user_if_password_unchanged
-- Confirm that the password is unchanged and the user is still enabled,
-- and lock the row so that this holds until commit.
SELECT {user_columns} FROM webhook_users u
 WHERE u.id = %(id)s AND u.password_hash = %(password_hash)s AND u.disabled_at IS NULL
   FOR SHARE

-- name: make_login_link_token
-- Delete the user's earlier login links, so that only the newest link is valid.
WITH older AS (DELETE FROM webhook_login_links WHERE user_id = %(user_id)s)
INSERT INTO webhook_login_links (credential_hash, user_id, expires_at)
VALUES (%(token_hash)s, %(user_id)s, fencepost_now() + %(life)s)

-- name: redeem_login_link
-- Deleting the link makes it single-use.
WITH used AS (
    DELETE FROM webhook_login_links l
     WHERE l.credential_hash = %(token_hash)s
    RETURNING l.user_id, l.expires_at
)
SELECT {user_columns}
  FROM used l JOIN webhook_users u ON u.id = l.user_id
 WHERE l.expires_at > fencepost_now() AND u.disabled_at IS NULL AND u.issuer IS NULL
   FOR SHARE OF u

-- name: throttle_login_attempt
-- Count a login attempt, or return the seconds to wait.
-- It is counted before the password check and under the row lock, so concurrent attempts all count.
-- Throttled attempts do not count, or the wait would never end.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
counted AS (
    INSERT INTO webhook_login_failures AS f (subject, failures, last_at)
    SELECT %(subject)s, 1, t.now FROM t
    ON CONFLICT (subject) DO UPDATE
       SET failures = CASE WHEN f.last_at <= excluded.last_at - %(memory)s::interval THEN 1 ELSE f.failures + 1 END,
           last_at = excluded.last_at
     WHERE f.failures < %(free)s
        OR f.last_at + make_interval(secs => least(2 ^ least(f.failures - %(free)s, 20), %(longest)s))
           <= excluded.last_at
    RETURNING f.subject
)
SELECT CASE WHEN NOT EXISTS (SELECT FROM counted) THEN greatest(1,
            (SELECT extract(epoch FROM f.last_at - t.now) + least(2 ^ least(f.failures - %(free)s, 20), %(longest)s)
               FROM webhook_login_failures f WHERE f.subject = %(subject)s)) ELSE 0 END::double precision AS seconds
  FROM t

-- name: clear_login_failures
DELETE FROM webhook_login_failures WHERE subject = %(subject)s

-- name: decrement_login_failures
UPDATE webhook_login_failures SET failures = greatest(failures - 1, 0) WHERE subject = %(subject)s

-- name: delete_old_login_failures
DELETE FROM webhook_login_failures WHERE last_at <= fencepost_now() - %(memory)s

-- name: is_session_valid
-- Whether session s of user u is still valid at t.now.
s.last_seen_at > t.now - %(idle)s AND s.created_at > t.now - %(longest)s AND u.disabled_at IS NULL

-- name: open_session
INSERT INTO webhook_sessions (credential_hash, user_id, address, agent, by_link)
VALUES (%(token_hash)s, %(user_id)s, %(address)s, %(agent)s, %(by_link)s)

-- name: read_session
-- Return a valid session's user, and update the session's last_seen_at, at most once a minute.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
found AS MATERIALIZED (
    SELECT s.credential_hash, s.last_seen_at, {user_columns}
      FROM webhook_sessions s
     CROSS JOIN t
      JOIN webhook_users u ON u.id = s.user_id
     WHERE s.credential_hash = %(token_hash)s AND {is_session_valid} AND {is_release_served}
),
seen AS (
    UPDATE webhook_sessions s SET last_seen_at = t.now
      FROM found f CROSS JOIN t
     WHERE s.credential_hash = f.credential_hash AND f.last_seen_at < t.now - interval '1 minute'
)
SELECT u.id, u.name, u.role, u.disabled_at, u.created_at, u.issuer FROM found u

-- name: query_valid_token_hashes
-- Return the hashes of the sessions and tokens that are still valid.
-- Unlike read_session, leave last_seen_at unchanged.
SELECT s.credential_hash
  FROM webhook_sessions s
 CROSS JOIN {now_subquery} t
  JOIN webhook_users u ON u.id = s.user_id
 WHERE s.credential_hash = ANY (%(token_hashes)s) AND {is_session_valid}
UNION ALL
SELECT credential_hash FROM webhook_tenant_sessions
 WHERE credential_hash = ANY (%(token_hashes)s) AND expires_at > fencepost_now()
UNION ALL
SELECT credential_hash FROM webhook_api_tokens
 WHERE credential_hash = ANY (%(token_hashes)s) AND revoked_at IS NULL
   AND (expires_at IS NULL OR expires_at > fencepost_now())

-- name: list_sessions
SELECT s.id, s.address, s.agent, s.by_link, s.created_at, s.last_seen_at, s.credential_hash = %(current)s AS is_current
  FROM webhook_sessions s
 CROSS JOIN {now_subquery} t
  JOIN webhook_users u ON u.id = s.user_id
 WHERE s.user_id = %(user_id)s AND {is_session_valid}
 ORDER BY s.last_seen_at DESC

-- name: end_session
DELETE FROM webhook_sessions s USING webhook_users u
 WHERE s.id = %(id)s AND s.user_id = %(user_id)s AND u.id = s.user_id
RETURNING u.name

-- name: end_own_session
DELETE FROM webhook_sessions s USING webhook_users u
 WHERE s.credential_hash = %(token_hash)s AND u.id = s.user_id
RETURNING u.id, u.name

-- name: delete_sessions_and_links
-- Delete the user's unused login links too, because they also grant access.
WITH links AS (DELETE FROM webhook_login_links WHERE user_id = %(user_id)s),
ended AS (
    DELETE FROM webhook_sessions
     WHERE user_id = %(user_id)s AND credential_hash IS DISTINCT FROM %(but)s
    RETURNING 1
)
SELECT count(*) FROM ended

-- name: delete_expired_sessions_and_links
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
sessions AS (
    DELETE FROM webhook_sessions s USING t
     WHERE s.last_seen_at <= t.now - %(idle)s OR s.created_at <= t.now - %(longest)s
)
DELETE FROM webhook_login_links l USING t WHERE l.expires_at <= t.now

-- name: guest_columns
id, tenant, role, host_user AS user, host_user_name AS user_name, tenant_name, return_url, link_hash,
host_user_email AS user_email,
(SELECT CASE WHEN host_user_email = ANY (n.contacts) THEN 'contact'
             WHEN host_user_email = n.portal_contacts ->> host_user THEN 'on' ELSE 'off' END
   FROM webhook_tenants n
  WHERE n.id = tenant AND host_user_email IS NOT NULL
    AND {is_mail_set_up}) AS mail

-- name: find_usable_portal_link
SELECT id FROM webhook_tenant_sessions
 WHERE credential_hash = %(link_hash)s AND opened_at IS NULL AND expires_at > fencepost_now()

-- name: redeem_portal_link
UPDATE webhook_tenant_sessions
   SET credential_hash = %(token_hash)s, link_hash = credential_hash,
       opened_at = fencepost_now(), expires_at = least(fencepost_now() + session_life, ends_by)
 WHERE credential_hash = %(link_hash)s AND opened_at IS NULL AND expires_at > fencepost_now()
RETURNING {guest_columns}

-- name: read_guest_session
SELECT {guest_columns} FROM webhook_tenant_sessions
 WHERE credential_hash = %(token_hash)s AND opened_at IS NOT NULL AND expires_at > fencepost_now()
   AND {is_release_served}

-- name: end_guest_session
DELETE FROM webhook_tenant_sessions WHERE credential_hash = %(token_hash)s RETURNING {guest_columns}

-- name: count_audited_login_failures
-- Read only the target's latest entries, by the index webhook_operator_actions_on.
SELECT count(*)
  FROM (SELECT action, outcome, created_at FROM webhook_operator_actions WHERE target = %(target)s ORDER BY id DESC LIMIT 1000) a
 WHERE a.action = 'user.login' AND a.outcome = 'denied' AND a.created_at > fencepost_now() - interval '1 hour'
