ALTER TABLE webhook_incidents ADD COLUMN whose text NOT NULL DEFAULT 'theirs';
ALTER TABLE webhook_alerts ADD COLUMN closed_because text;
