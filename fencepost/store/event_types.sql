-- The event catalogue.

-- name: list_event_types
SELECT name, description, group_name AS "group", validation, deprecated, updated_at
  FROM webhook_event_types
 ORDER BY group_name = '', group_name, name

-- name: get_event_types
SELECT name, description, group_name AS "group", example, schema, validation, deprecated, updated_at
  FROM webhook_event_types
 WHERE name = ANY(%(names)s)
 ORDER BY name
