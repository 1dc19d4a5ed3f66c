ALTER TABLE webhook_workers ADD COLUMN conventions jsonb NOT NULL DEFAULT '{}';
