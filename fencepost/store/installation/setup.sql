-- What `fencepost setup` asks of a database, as the login that migrates. The schema may be of any release.

-- name: list_installations
SELECT n.nspname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE c.relname = 'fencepost_schema_version' AND c.relkind = 'r'
 ORDER BY 1

-- name: may_use_schema
SELECT has_schema_privilege(%(schema)s::text, 'USAGE')

-- name: has_payloads
SELECT EXISTS (SELECT FROM webhook_payloads)

-- name: has_endpoints
SELECT EXISTS (SELECT FROM webhook_subscriptions)

-- name: has_sources
SELECT EXISTS (SELECT FROM webhook_sources)

-- name: has_workers
SELECT EXISTS (SELECT FROM webhook_workers w WHERE {may_worker_be_alive})

-- name: read_login
SELECT session_user::text

-- name: list_roles
SELECT rolname::text FROM pg_roles

-- name: create_login
CREATE ROLE {login} LOGIN PASSWORD {password} IN ROLE {roles}

-- name: may_everyone_connect
SELECT has_database_privilege('public', current_database(), 'CONNECT')
