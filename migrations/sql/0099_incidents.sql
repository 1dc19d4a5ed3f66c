-- fencepost/health/incidents.py describes the columns.
CREATE TABLE webhook_incidents (
    id uuid PRIMARY KEY,
    subscription_id uuid NOT NULL,
    tenant text COLLATE "C",
    health text NOT NULL,
    cause text NOT NULL,
    status integer,
    began_at timestamptz NOT NULL,
    opened_at timestamptz,
    told_at timestamptz,
    reminded_at timestamptz,
    pauses_at timestamptz,
    paused_at timestamptz,
    pause_cause text,
    resumed_at timestamptz,
    recovered_at timestamptz,
    closed_at timestamptz,
    settled_at timestamptz,
    is_end_told boolean NOT NULL DEFAULT false,
    is_of_own_events boolean NOT NULL DEFAULT false,
    relapses integer NOT NULL DEFAULT 0,
    streak integer NOT NULL DEFAULT 0,
    success_streak integer NOT NULL DEFAULT 0,
    failing_since timestamptz,
    succeeding_since timestamptz,
    last_success_at timestamptz,
    first_failure_id uuid NOT NULL,
    first_failure_seq integer NOT NULL,
    last_failure_id uuid NOT NULL,
    last_failure_seq integer NOT NULL,
    last_failure_at timestamptz NOT NULL,
    oldest_delivery_id uuid NOT NULL,
    minutes jsonb NOT NULL DEFAULT '[]',
    failed integer NOT NULL DEFAULT 0,
    delivered integer NOT NULL DEFAULT 0,
    dead integer NOT NULL DEFAULT 0,
    review_at timestamptz
) WITH (fillfactor = 50, autovacuum_vacuum_scale_factor = 0.05);

-- The incident that takes a subscription's outcomes.
CREATE UNIQUE INDEX webhook_incidents_current ON webhook_incidents (subscription_id) WHERE closed_at IS NULL;
-- The lists of a subscription and of a tenant.
CREATE INDEX webhook_incidents_of_subscription ON webhook_incidents (subscription_id, id);
CREATE INDEX webhook_incidents_of_tenant ON webhook_incidents (tenant, id) WHERE tenant IS NOT NULL;
-- Health, and what may be settled.
CREATE INDEX webhook_incidents_unsettled ON webhook_incidents (subscription_id) WHERE closed_at IS NULL OR settled_at IS NULL;
-- The ends that customers have not been told of.
CREATE INDEX webhook_incidents_untold ON webhook_incidents (closed_at) WHERE closed_at IS NOT NULL AND NOT is_end_told;

CREATE TABLE webhook_incident_steps (
    incident_id uuid NOT NULL CONSTRAINT step_of_incident REFERENCES webhook_incidents ON DELETE CASCADE,
    at timestamptz NOT NULL,
    kind text NOT NULL,
    note text,
    PRIMARY KEY (incident_id, at, kind)
);

CREATE TABLE webhook_incident_progress (
    is_only_row boolean PRIMARY KEY DEFAULT true CHECK (is_only_row),
    upto bigint NOT NULL DEFAULT pg_snapshot_xmax(pg_current_snapshot())::text::bigint,
    pending bigint[] NOT NULL DEFAULT '{}',
    begun_at timestamptz
) WITH (fillfactor = 10);
INSERT INTO webhook_incident_progress DEFAULT VALUES;

CREATE VIEW webhook_open_incidents AS
SELECT id, subscription_id, began_at FROM webhook_incidents WHERE closed_at IS NULL AND opened_at IS NOT NULL AND recovered_at IS NULL;

ALTER TABLE webhook_mail ADD COLUMN is_test boolean NOT NULL DEFAULT false;

-- Programs of 0.4.0 read who is failing, and who was told so, from two tables of their own.
CREATE FUNCTION webhook_mirror_incident() RETURNS trigger LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    IF TG_OP = 'DELETE' OR NEW.closed_at IS NOT NULL THEN
        IF TG_OP <> 'INSERT' AND OLD.closed_at IS NULL THEN
            DELETE FROM webhook_failing_subscriptions f WHERE f.subscription_id = OLD.subscription_id;
            DELETE FROM webhook_notices n WHERE n.subscription_id = OLD.subscription_id AND n.kind = 'failing';
        END IF;
        RETURN NULL;
    END IF;
    IF NEW.failing_since IS NULL OR NEW.last_failure_at <= NEW.resumed_at THEN
        DELETE FROM webhook_failing_subscriptions f WHERE f.subscription_id = NEW.subscription_id;
    ELSE
        INSERT INTO webhook_failing_subscriptions AS f VALUES (NEW.subscription_id, greatest(NEW.failing_since, NEW.resumed_at))
            ON CONFLICT (subscription_id) DO UPDATE SET since = excluded.since WHERE f.since <> excluded.since;
    END IF;
    IF NEW.told_at IS NOT NULL AND NEW.tenant IS NOT NULL THEN
        INSERT INTO webhook_notices VALUES (NEW.subscription_id, 'failing', NEW.began_at) ON CONFLICT DO NOTHING;
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER webhook_incidents_mirror AFTER INSERT OR UPDATE OR DELETE ON webhook_incidents
    FOR EACH ROW EXECUTE FUNCTION webhook_mirror_incident();
