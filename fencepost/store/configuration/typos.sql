-- name: list_recent_event_types
SELECT DISTINCT e.event_type FROM (SELECT event_type FROM webhook_events ORDER BY id DESC LIMIT 1000) e
