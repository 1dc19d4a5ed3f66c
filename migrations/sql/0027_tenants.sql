-- A tenant is the application's own id for a customer. It needs no registration: publishing never writes here, and a
-- row appears with the tenant's first subscription, token or setting.
CREATE FUNCTION fencepost_is_tenant(id text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT id NOT IN ('', '*') AND octet_length(id) <= 512 $$;

CREATE TABLE webhook_tenants (
    id                    text COLLATE "C" PRIMARY KEY CONSTRAINT tenant_form CHECK (fencepost_is_tenant(id)),
    max_in_flight         integer CONSTRAINT in_flight_is_positive CHECK (max_in_flight > 0),
    rate_limit_per_second double precision CONSTRAINT rate_is_positive CHECK (rate_limit_per_second > 0),
    paused_reason         text,          -- set exactly while it is paused
    paused_at             timestamptz,
    resumed_at            timestamptz,
    removed_at            timestamptz,   -- its events are refused from then on
    erased_at             timestamptz,   -- when workers finished the removal
    created_at            timestamptz NOT NULL DEFAULT fencepost_now()
);
GRANT SELECT ON webhook_tenants TO fencepost_worker;
GRANT SELECT, INSERT, UPDATE ON webhook_tenants TO fencepost_dashboard;

-- A subscription's tenant may be '*': it gets the events of every tenant, and those without one.
ALTER TABLE webhook_subscriptions
    ADD COLUMN tenant text COLLATE "C",
    ADD COLUMN tenant_patterns text[],
    ADD COLUMN tenant_since timestamptz;   -- set if it had no tenant at first; earlier history is not the tenant's

-- Fan-out of a tenant's events, and its list of endpoints.
CREATE INDEX webhook_subscriptions_of_tenant ON webhook_subscriptions (tenant, id) WHERE tenant IS NOT NULL;

-- Version 0.2 knows no tenants and matches on event_type_patterns, so that stays empty whichever version writes it.
CREATE FUNCTION webhook_keep_tenant() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT
    AS $$
BEGIN
    IF OLD.tenant IS NOT NULL AND NEW.tenant IS DISTINCT FROM OLD.tenant THEN
        RAISE EXCEPTION 'the tenant of a subscription cannot be changed'
            USING ERRCODE = 'check_violation', CONSTRAINT = 'tenant_is_fixed';
    END IF;
    IF TG_OP = 'UPDATE' AND OLD.tenant IS NULL AND NEW.tenant IS NOT NULL THEN
        NEW.tenant_since := fencepost_now();
    END IF;
    IF NEW.tenant <> '*' THEN
        INSERT INTO webhook_tenants (id) VALUES (NEW.tenant) ON CONFLICT DO NOTHING;
        NEW.tenant_patterns := coalesce(nullif(NEW.event_type_patterns, '{}'), NEW.tenant_patterns);
        NEW.event_type_patterns := '{}';
    END IF;
    RETURN NEW;
END $$;
REVOKE ALL ON FUNCTION webhook_keep_tenant() FROM PUBLIC;

CREATE TRIGGER webhook_subscriptions_tenant BEFORE INSERT OR UPDATE OF tenant, event_type_patterns ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_keep_tenant();

ALTER TABLE webhook_events ADD COLUMN tenant text COLLATE "C";
-- The tenant that owns the delivery. NULL for deliveries to '*', whoever's event they carry.
ALTER TABLE webhook_deliveries ADD COLUMN tenant text COLLATE "C";
-- The tenant whose token or session made the row.
ALTER TABLE webhook_replays ADD COLUMN tenant text COLLATE "C";
ALTER TABLE webhook_discards ADD COLUMN tenant text COLLATE "C";
ALTER TABLE webhook_operator_actions ADD COLUMN tenant text COLLATE "C";

-- An event's references: in clear from the SQL function until fan-out, sealed otherwise.
CREATE TABLE webhook_references (
    event_id uuid PRIMARY KEY,
    clear    jsonb,
    sealed   bytea,
    CONSTRAINT clear_or_sealed CHECK ((clear IS NULL) <> (sealed IS NULL))
);

-- Events that version 0.2 would fan out wrongly. Both outboxes draw on one sequence, which keeps the publishing order.
CREATE TABLE webhook_tenant_outbox (
    id         bigint PRIMARY KEY DEFAULT nextval('webhook_outbox_id_seq'),
    event_id   uuid NOT NULL UNIQUE,
    tenant     text COLLATE "C",
    payload    bytea,
    created_at timestamptz NOT NULL DEFAULT fencepost_now()
) WITH (autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 2000);
ALTER TABLE webhook_tenant_outbox ALTER COLUMN payload SET STORAGE EXTERNAL;

CREATE VIEW webhook_outboxes AS
SELECT id, event_id, NULL::text COLLATE "C" AS tenant, payload, created_at FROM webhook_outbox
UNION ALL
SELECT id, event_id, tenant, payload, created_at FROM webhook_tenant_outbox;

GRANT SELECT ON webhook_references, webhook_tenant_outbox, webhook_outboxes TO fencepost_worker, fencepost_dashboard;
GRANT DELETE, UPDATE (payload) ON webhook_tenant_outbox TO fencepost_worker;
