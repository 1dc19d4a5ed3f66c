ALTER TABLE webhook_subscriptions
    VALIDATE CONSTRAINT state_is_known, VALIDATE CONSTRAINT stopped_says_why, VALIDATE CONSTRAINT off_says_since;

-- The columns keep their statistics under their final names. An empty table's would mislead the first plans.
DO $$
BEGIN
    IF EXISTS (SELECT FROM webhook_subscriptions) THEN
        ANALYZE webhook_subscriptions (next_state, next_patterns);
    END IF;
END $$;
