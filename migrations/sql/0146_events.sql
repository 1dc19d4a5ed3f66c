-- fencepost_insert_events reads the trace and makes the commit durable, at less cost.
ALTER TABLE webhook_events ALTER traceparent DROP DEFAULT, ALTER tracestate DROP DEFAULT;
DROP TRIGGER webhook_durable ON webhook_events;

-- Until the last step, for the functions through which the dashboards and workers of 0.8.0 publish.
CREATE TRIGGER webhook_durable BEFORE INSERT ON webhook_tenant_outbox
    FOR EACH STATEMENT WHEN (current_setting('synchronous_commit') = 'off') EXECUTE FUNCTION webhook_commit_durably();
