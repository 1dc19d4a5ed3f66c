-- The ids that imported subscriptions had in another sender.

-- name: read_import_ids
SELECT id, import_ids FROM webhook_subscriptions WHERE import_ids IS NOT NULL AND removed_at IS NULL

-- name: save_import_ids
UPDATE webhook_subscriptions SET import_ids = %(ids)s::text[] WHERE id = %(id)s
