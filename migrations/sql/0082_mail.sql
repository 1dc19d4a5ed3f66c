CREATE TABLE webhook_news (
    subscription_id uuid NOT NULL,
    topic text NOT NULL,
    tenant text COLLATE "C" NOT NULL,
    reason text NOT NULL,
    told text,
    since timestamptz NOT NULL,
    noted_at timestamptz NOT NULL DEFAULT fencepost_now(),
    PRIMARY KEY (subscription_id, topic)
);
GRANT SELECT, INSERT, UPDATE (reason, told, since, noted_at), DELETE ON webhook_news TO fencepost_worker;

CREATE TABLE webhook_mail (
    id uuid PRIMARY KEY DEFAULT fencepost_uuid7(fencepost_now()),
    tenant text COLLATE "C",
    recipient text NOT NULL,
    items json NOT NULL,
    attempts integer NOT NULL DEFAULT 0,
    next_attempt_at timestamptz,
    last_error text,
    sent_at timestamptz,
    created_at timestamptz NOT NULL DEFAULT fencepost_now()
);
-- Serve the search for the next message, and for a tenant's recent ones.
CREATE INDEX webhook_mail_due ON webhook_mail (next_attempt_at) WHERE next_attempt_at IS NOT NULL;
CREATE INDEX webhook_mail_of_tenant ON webhook_mail (tenant, created_at);
GRANT SELECT, INSERT, UPDATE (items, attempts, next_attempt_at, last_error, sent_at), DELETE ON webhook_mail TO fencepost_worker;
GRANT SELECT ON webhook_mail TO fencepost_dashboard;
