-- 0.3.0 showed a tenant no reason for its pause, so one that it stored stays hidden.
ALTER TABLE webhook_tenants ADD COLUMN is_reason_hidden boolean NOT NULL DEFAULT false;
UPDATE webhook_tenants SET is_reason_hidden = true WHERE paused_reason IS NOT NULL AND paused_reason IS DISTINCT FROM told_reason;
