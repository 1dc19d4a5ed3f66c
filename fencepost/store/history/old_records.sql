-- migrations/schema/access.sql has these functions.

-- name: replays
SELECT webhook_prune_replays(%(keep)s, %(after)s, %(rows)s::integer)

-- name: discards
SELECT webhook_prune_discards(%(keep)s, %(after)s, %(rows)s::integer)

-- name: tokens
SELECT webhook_prune_tokens(%(keep)s, %(after)s, %(rows)s::integer)

-- name: actions
SELECT webhook_prune_actions(%(keep)s, %(after)s, %(rows)s::integer)
