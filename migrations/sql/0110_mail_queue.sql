-- For lock_due_for_operators in mail.sql.
CREATE INDEX webhook_mail_due_for_operators ON webhook_mail (is_test DESC, next_attempt_at)
 WHERE tenant IS NULL AND next_attempt_at IS NOT NULL;

-- For the statements of mail.sql that use is_unsent.
CREATE INDEX webhook_mail_unsent ON webhook_mail (coalesce(tenant, ''), recipient, created_at)
 WHERE sent_at IS NULL AND NOT is_test;
