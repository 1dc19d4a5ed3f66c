-- The event catalogue.

-- name: list_event_type_summaries
SELECT name, description, group_name AS "group", validation, deprecated, updated_at, internal, feature, label
  FROM webhook_event_types
 ORDER BY group_name = '', group_name, name

-- name: get_event_types_by_name
SELECT name, description, group_name AS "group", example, schema, validation, deprecated,
       updated_at, internal, feature, label
  FROM webhook_event_types
 WHERE name = ANY(%(names)s)
 ORDER BY name

-- name: list_catalogue_entries
-- Limit the number of uncatalogued types listed,
-- because a producer that puts ids into its type names creates any number of types.
-- BETWEEN and ORDER BY make the planner use the index to count the events
-- that broke their JSON Schema (webhook_schema_findings), even if they all have one type.
SELECT *, %(cap)s::integer AS mismatches_cap FROM (
    SELECT name, t.description, t.group_name AS "group", t.validation, t.deprecated,
           t.updated_at, t.internal, t.feature, t.label,
           true AS described,
           t.schema IS NOT NULL AS has_schema, p.last_published_at,
           (SELECT count(*) FROM (SELECT FROM webhook_schema_findings f WHERE f.event_type BETWEEN t.name AND t.name
                                   ORDER BY f.event_type LIMIT %(cap)s + 1) f) AS mismatches
      FROM webhook_event_types t LEFT JOIN webhook_published_types p USING (name)
     WHERE %(name)s::text IS NULL OR name = %(name)s
    UNION ALL
   (SELECT name, '', '', 'off', false, NULL, false, NULL, '', false, false, last_published_at, 0
      FROM webhook_published_types p
     WHERE (%(name)s::text IS NULL OR name = %(name)s)
       AND NOT {is_reserved_type(name)} AND NOT EXISTS (SELECT FROM webhook_event_types t WHERE t.name = p.name)
     ORDER BY last_published_at DESC LIMIT %(maximum)s)
) e
 ORDER BY NOT described, "group" = '', "group", name

-- name: read_display_labels
SELECT name, label FROM webhook_event_types WHERE name = ANY(%(names)s)

-- name: lock_catalogue
-- Serialize writers, because each compares with the stored row before it writes. Readers are not blocked.
LOCK TABLE webhook_event_types IN SHARE ROW EXCLUSIVE MODE

-- name: save_event_type
INSERT INTO webhook_event_types (name, description, group_name, example, schema,
                                 validation, deprecated, internal, feature, label)
VALUES (%(name)s, %(description)s, %(group)s, %(example)s, %(schema)s, %(validation)s,
        %(deprecated)s, %(internal)s, %(feature)s, %(label)s)
    ON CONFLICT (name) DO UPDATE
   SET description = excluded.description, group_name = excluded.group_name, example = excluded.example,
       schema = excluded.schema, validation = excluded.validation, deprecated = excluded.deprecated,
       internal = excluded.internal, feature = excluded.feature, label = excluded.label,
       updated_at = excluded.updated_at

-- name: remove_event_type
DELETE FROM webhook_event_types WHERE name = %(name)s
