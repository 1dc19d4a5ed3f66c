ALTER TABLE webhook_replay_parts ADD COLUMN paused_reason text;
