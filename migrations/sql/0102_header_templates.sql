ALTER TABLE webhook_subscriptions
    ADD COLUMN header_templates text[] NOT NULL DEFAULT '{}',
    ADD COLUMN http_method text NOT NULL DEFAULT 'POST',
    ADD COLUMN former_signatures jsonb;

ALTER TABLE webhook_event_types ADD COLUMN label text NOT NULL DEFAULT '';
