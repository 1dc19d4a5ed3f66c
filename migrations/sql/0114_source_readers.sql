ALTER TABLE webhook_sources
    ADD COLUMN reader text, ADD COLUMN reader_since bigint, ADD COLUMN deletions jsonb, ADD COLUMN shared_at timestamptz;
