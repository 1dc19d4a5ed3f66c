ALTER TABLE webhook_sources ADD COLUMN checkpoint jsonb, ADD COLUMN warnings text[] NOT NULL DEFAULT '{}';
