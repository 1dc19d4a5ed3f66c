-- A row commits together with what its request did, on the node that did it. The answer is added after that.
CREATE TABLE webhook_answers (
    tenant     text COLLATE "C" NOT NULL,  -- of the credential; empty for an unbound one
    key_hash   bytea NOT NULL,
    answer     bytea,                      -- encrypted, since it may hold a secret
    created_at timestamptz NOT NULL,
    CONSTRAINT answer_once PRIMARY KEY (tenant, key_hash)
);

-- Deleting what has expired.
CREATE INDEX webhook_answers_age ON webhook_answers (created_at);

GRANT SELECT, INSERT, UPDATE, DELETE ON webhook_answers TO fencepost_dashboard;
