-- migrations/schema/access.sql has these functions.

-- name: delete_old_replays
SELECT webhook_prune_replays(%(keep)s, %(after)s, %(rows)s::integer)

-- name: delete_old_discards
SELECT webhook_prune_discards(%(keep)s, %(after)s, %(rows)s::integer)

-- name: delete_old_tokens
SELECT webhook_prune_tokens(%(keep)s, %(after)s, %(rows)s::integer)

-- name: delete_old_actions
SELECT webhook_prune_actions(%(keep)s, %(after)s, %(rows)s::integer)
