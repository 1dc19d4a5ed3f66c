-- A report for pages: workers decide from memory. A foreign key to the subscription would make the report wait for its lock.
CREATE TABLE webhook_slowdowns (
    subscription_id uuid NOT NULL,
    worker_id       text NOT NULL CONSTRAINT slowdown_has_worker REFERENCES webhook_workers ON DELETE CASCADE,
    since           timestamptz NOT NULL,
    share           integer NOT NULL,
    error           text NOT NULL,
    status          integer,
    has_retry_after boolean NOT NULL DEFAULT false,
    noted_at        timestamptz NOT NULL DEFAULT fencepost_now(),
    PRIMARY KEY (subscription_id, worker_id)
);
-- For write_slowdowns and the cascade.
CREATE INDEX webhook_slowdowns_of_worker ON webhook_slowdowns (worker_id);
GRANT SELECT, INSERT, UPDATE (since, share, error, status, has_retry_after, noted_at), DELETE ON webhook_slowdowns TO fencepost_worker;

CREATE VIEW webhook_reported_slowdowns AS
SELECT r.subscription_id, r.since, r.share, r.error, r.status, r.has_retry_after, r.noted_at, w.beat_at
  FROM webhook_slowdowns r JOIN webhook_workers w USING (worker_id)
 WHERE w.state <> 'stopped';
GRANT SELECT ON webhook_reported_slowdowns TO fencepost_dashboard;
