-- How long the session lasts once its link is used.
ALTER TABLE webhook_tenant_sessions ADD COLUMN session_life interval NOT NULL DEFAULT '12 hours';
