-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- One record of an endpoint's trouble, from its first failure. fencepost/health/incidents.py describes the columns.
-- It is an incident once opened_at is set; otherwise it is deleted when the trouble has passed.
CREATE TABLE webhook_incidents (
    id uuid NOT NULL,
    subscription_id uuid NOT NULL,
    tenant text COLLATE pg_catalog."C",
    health text NOT NULL,
    cause text NOT NULL,
    status integer,
    began_at timestamp with time zone NOT NULL,
    opened_at timestamp with time zone,
    told_at timestamp with time zone,
    reminded_at timestamp with time zone,
    pauses_at timestamp with time zone,
    paused_at timestamp with time zone,
    pause_cause text,
    resumed_at timestamp with time zone,
    recovered_at timestamp with time zone,
    closed_at timestamp with time zone,
    settled_at timestamp with time zone,
    is_end_told boolean DEFAULT false NOT NULL,
    is_of_own_events boolean DEFAULT false NOT NULL,
    relapses integer DEFAULT 0 NOT NULL,
    streak integer DEFAULT 0 NOT NULL,
    success_streak integer DEFAULT 0 NOT NULL,
    failing_since timestamp with time zone,
    succeeding_since timestamp with time zone,
    last_success_at timestamp with time zone,
    first_failure_id uuid NOT NULL,
    first_failure_seq integer NOT NULL,
    last_failure_id uuid NOT NULL,
    last_failure_seq integer NOT NULL,
    last_failure_at timestamp with time zone NOT NULL,
    oldest_delivery_id uuid NOT NULL,
    minutes jsonb DEFAULT '[]'::jsonb NOT NULL,
    failed integer DEFAULT 0 NOT NULL,
    delivered integer DEFAULT 0 NOT NULL,
    dead integer DEFAULT 0 NOT NULL,
    review_at timestamp with time zone,
    ended_by text,
    outage_since timestamp with time zone,
    outage_failures integer DEFAULT 0 NOT NULL,
    outage_events integer DEFAULT 0 NOT NULL,
    has_bad_events boolean DEFAULT false NOT NULL,
    last_refusal_at timestamp with time zone,
    before_streak jsonb,
    down_since timestamp with time zone,
    probed_at timestamp with time zone,
    probe_id uuid,
    probes jsonb,
    rests_since timestamp with time zone,
    rests_until timestamp with time zone,
    edited_at timestamp with time zone,
    excused_at timestamp with time zone,
    whose text DEFAULT 'theirs'::text NOT NULL
)
WITH (fillfactor='50', autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE ONLY webhook_incidents
    ADD CONSTRAINT webhook_incidents_pkey PRIMARY KEY (id);
CREATE UNIQUE INDEX webhook_incidents_current ON webhook_incidents USING btree (subscription_id) WHERE (closed_at IS NULL);
CREATE INDEX webhook_incidents_down ON webhook_incidents USING btree (subscription_id) WHERE ((closed_at IS NULL) AND (down_since IS NOT NULL));
CREATE INDEX webhook_incidents_of_subscription ON webhook_incidents USING btree (subscription_id, id);
CREATE INDEX webhook_incidents_of_tenant ON webhook_incidents USING btree (tenant, id) WHERE (tenant IS NOT NULL);
CREATE INDEX webhook_incidents_unsettled ON webhook_incidents USING btree (subscription_id) WHERE ((closed_at IS NULL) OR (settled_at IS NULL));
CREATE INDEX webhook_incidents_untold ON webhook_incidents USING btree (closed_at) WHERE ((closed_at IS NOT NULL) AND (NOT is_end_told));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_incidents AS
 SELECT id,
    subscription_id,
    tenant,
    health,
    cause,
    status,
    began_at,
    opened_at,
    told_at,
    reminded_at,
    pauses_at,
    paused_at,
    pause_cause,
    resumed_at,
    recovered_at,
    closed_at,
    settled_at,
    is_end_told,
    is_of_own_events,
    relapses,
    streak,
    success_streak,
    failing_since,
    succeeding_since,
    last_success_at,
    first_failure_id,
    first_failure_seq,
    last_failure_id,
    last_failure_seq,
    last_failure_at,
    oldest_delivery_id,
    minutes,
    failed,
    delivered,
    dead,
    review_at,
    ended_by,
    outage_since,
    outage_failures,
    outage_events,
    has_bad_events,
    last_refusal_at,
    before_streak,
    down_since,
    probed_at,
    probe_id,
    probes,
    rests_since,
    rests_until,
    edited_at,
    excused_at,
    whose
   FROM webhook_incidents i
  WHERE ((tenant = fencepost_tenant()) AND ((began_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE));


-- The incidents that have not recovered.
CREATE VIEW webhook_open_incidents AS
 SELECT id,
    subscription_id,
    began_at
   FROM webhook_incidents
  WHERE ((closed_at IS NULL) AND (opened_at IS NOT NULL) AND (recovered_at IS NULL));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_open_incidents AS
 SELECT id,
    subscription_id,
    began_at
   FROM webhook_open_incidents o
  WHERE ( SELECT true
           FROM @views@.webhook_incidents i
          WHERE (i.id = o.id));


-- What has happened to an incident: who was told, pauses, recoveries, relapses and discards.
CREATE TABLE webhook_incident_steps (
    incident_id uuid NOT NULL,
    at timestamp with time zone NOT NULL,
    kind text NOT NULL,
    note text,
    actor text,
    is_by_customer boolean DEFAULT false NOT NULL
);
ALTER TABLE ONLY webhook_incident_steps
    ADD CONSTRAINT webhook_incident_steps_pkey PRIMARY KEY (incident_id, at, kind);
ALTER TABLE ONLY webhook_incident_steps
    ADD CONSTRAINT step_of_incident FOREIGN KEY (incident_id) REFERENCES webhook_incidents(id) ON DELETE CASCADE;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_incident_steps AS
 SELECT incident_id,
    at,
    kind,
    note,
        CASE
            WHEN is_by_customer THEN actor
            ELSE NULL::text
        END AS actor,
    is_by_customer
   FROM webhook_incident_steps s
  WHERE ( SELECT true
           FROM @views@.webhook_incidents i
          WHERE (i.id = s.incident_id));


-- The ways by which requests leave, and whether each works. fencepost/health/routes.py describes the columns.
CREATE TABLE webhook_routes (
    name text NOT NULL,
    answered_at timestamp with time zone,
    connected_at timestamp with time zone,
    failing_since timestamp with time zone,
    failed_at timestamp with time zone,
    recovered_at timestamp with time zone
)
WITH (fillfactor='10');
ALTER TABLE ONLY webhook_routes
    ADD CONSTRAINT webhook_routes_pkey PRIMARY KEY (name);


-- How far the trail has been read for incidents.
CREATE TABLE webhook_incident_progress (
    is_only_row boolean DEFAULT true NOT NULL,
    upto bigint DEFAULT ((pg_snapshot_xmax(pg_current_snapshot()))::text)::bigint NOT NULL,
    pending bigint[] DEFAULT '{}'::bigint[] NOT NULL,
    begun_at timestamp with time zone,
    CONSTRAINT webhook_incident_progress_is_only_row_check CHECK (is_only_row)
)
WITH (fillfactor='10');
ALTER TABLE ONLY webhook_incident_progress
    ADD CONSTRAINT webhook_incident_progress_pkey PRIMARY KEY (is_only_row);


-- Why workers give a subscription's deliveries back. A row counts until its example delivery moves on.
CREATE TABLE webhook_releases (
    subscription_id uuid NOT NULL,
    reason text NOT NULL,
    message text,
    example_id uuid NOT NULL,
    seq integer NOT NULL,
    due_at timestamp with time zone NOT NULL,
    since timestamp with time zone NOT NULL,
    noted_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_releases
    ADD CONSTRAINT webhook_releases_pkey PRIMARY KEY (subscription_id, reason);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_releases AS
 SELECT subscription_id,
    reason,
    NULL::text AS message,
    example_id,
    seq,
    due_at,
    since,
    noted_at
   FROM webhook_releases h
  WHERE ( SELECT true
           FROM @views@.webhook_deliveries d
          WHERE (d.id = h.example_id));


-- Deliveries that wait for a key. A row counts while its seq is the delivery's.
CREATE TABLE webhook_keyless_deliveries (
    delivery_id uuid NOT NULL,
    seq integer NOT NULL,
    why text NOT NULL,
    since timestamp with time zone NOT NULL,
    noted_at timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_keyless_deliveries
    ADD CONSTRAINT webhook_keyless_deliveries_pkey PRIMARY KEY (delivery_id);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_keyless_deliveries AS
 SELECT delivery_id,
    seq,
    why,
    since,
    noted_at
   FROM webhook_keyless_deliveries
  WHERE false;


-- Which workers have slowed down for a subscription. Only pages read it; workers decide from memory.
CREATE TABLE webhook_slowdowns (
    subscription_id uuid NOT NULL,
    worker_id text NOT NULL,
    since timestamp with time zone NOT NULL,
    share integer NOT NULL,
    error text NOT NULL,
    status integer,
    has_retry_after boolean DEFAULT false NOT NULL,
    noted_at timestamp with time zone DEFAULT fencepost_now() NOT NULL
);
ALTER TABLE ONLY webhook_slowdowns
    ADD CONSTRAINT webhook_slowdowns_pkey PRIMARY KEY (subscription_id, worker_id);
CREATE INDEX webhook_slowdowns_of_worker ON webhook_slowdowns USING btree (worker_id);
ALTER TABLE ONLY webhook_slowdowns
    ADD CONSTRAINT slowdown_has_worker FOREIGN KEY (worker_id) REFERENCES webhook_workers(worker_id) ON DELETE CASCADE;


-- Those of workers that have not stopped.
CREATE VIEW webhook_reported_slowdowns AS
 SELECT r.subscription_id,
    r.since,
    r.share,
    r.error,
    r.status,
    r.has_retry_after,
    r.noted_at,
    w.beat_at
   FROM (webhook_slowdowns r
     JOIN webhook_workers w USING (worker_id))
  WHERE (w.state <> 'stopped'::text);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_reported_slowdowns AS
 SELECT r.subscription_id,
    GREATEST(r.since, s.tenant_since) AS since,
    r.share,
    r.error,
    r.status,
    r.has_retry_after,
    r.noted_at,
    r.beat_at
   FROM (webhook_reported_slowdowns r
     JOIN @views@.webhook_subscriptions s ON ((s.id = r.subscription_id)));


-- Each subscription's next live delivery and next crash suspect, apart from tests.
CREATE VIEW webhook_queue_heads AS
 SELECT s.id AS subscription_id,
    l.lane,
    d.id,
    d.next_attempt_at,
    d.updated_at
   FROM ((webhook_subscriptions s
     CROSS JOIN ( VALUES (0), (2)) l(lane))
     CROSS JOIN LATERAL ( SELECT d_1.id,
            d_1.next_attempt_at,
            d_1.updated_at
           FROM webhook_deliveries d_1
          WHERE ((d_1.worker_id IS NULL) AND (d_1.next_attempt_at IS NOT NULL) AND (d_1.subscription_id = s.id) AND (d_1.lane = l.lane) AND (NOT fencepost_is_test(d_1.event_type)))
          ORDER BY d_1.next_attempt_at
         LIMIT 1) d);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_queue_heads AS
 SELECT subscription_id,
    lane,
    id,
    next_attempt_at,
    updated_at
   FROM webhook_queue_heads h
  WHERE ( SELECT true
           FROM @views@.webhook_deliveries d
          WHERE (d.id = h.id));


-- Why no worker can send, if none can.
CREATE VIEW webhook_obstacles AS
 SELECT
        CASE count(*)
            WHEN 0 THEN 'no_worker'::text
            ELSE 'kms_away'::text
        END AS reason,
    max(trouble) AS message
   FROM webhook_workers w
  WHERE ((state <> 'stopped'::text) AND (beat_at > (fencepost_now() - '00:00:30'::interval)))
 HAVING (count(*) = count(trouble));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_obstacles AS
 SELECT reason,
    NULL::text AS message
   FROM webhook_obstacles;


-- One row for each problem, from its first sighting. It opens if the problem lasts.
CREATE TABLE webhook_alerts (
    id uuid NOT NULL,
    kind text NOT NULL,
    subscription_id uuid NOT NULL,
    value double precision NOT NULL,
    note text,
    since timestamp with time zone NOT NULL,
    seen_at timestamp with time zone NOT NULL,
    opened_at timestamp with time zone,
    closed_at timestamp with time zone,
    closed_because text
);
ALTER TABLE ONLY webhook_alerts
    ADD CONSTRAINT webhook_alerts_pkey PRIMARY KEY (id);
CREATE UNIQUE INDEX webhook_alerts_once ON webhook_alerts USING btree (kind, subscription_id) WHERE (closed_at IS NULL);

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_alerts AS
 SELECT r.id,
    r.kind,
    r.subscription_id,
    r.value,
    r.since,
    r.seen_at,
    r.opened_at,
    r.closed_at,
        CASE
            WHEN (r.kind = 'subscription.paused'::text) THEN fencepost_pause_reason(s.id, r.note)
            ELSE r.note
        END AS note,
    r.closed_because
   FROM (webhook_alerts r
     JOIN @views@.webhook_subscriptions s ON (((s.id = r.subscription_id) AND ((s.tenant_since IS NULL) OR (r.since >= s.tenant_since)))));


-- When a worker last evaluated the alerts.
CREATE TABLE webhook_alerts_evaluated (
    is_only_row boolean DEFAULT true NOT NULL,
    at timestamp with time zone,
    CONSTRAINT webhook_alerts_evaluated_is_only_row_check CHECK (is_only_row)
);
ALTER TABLE ONLY webhook_alerts_evaluated
    ADD CONSTRAINT webhook_alerts_evaluated_pkey PRIMARY KEY (is_only_row);


-- E-mail to a tenant's contact or, without a tenant, to an operator. It waits while next_attempt_at is set.
CREATE TABLE webhook_mail (
    id uuid DEFAULT fencepost_uuid7(fencepost_now()) NOT NULL,
    tenant text COLLATE pg_catalog."C",
    recipient text NOT NULL,
    items json NOT NULL,
    attempts integer DEFAULT 0 NOT NULL,
    next_attempt_at timestamp with time zone,
    last_error text,
    sent_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    is_test boolean DEFAULT false NOT NULL
);
ALTER TABLE ONLY webhook_mail
    ADD CONSTRAINT webhook_mail_pkey PRIMARY KEY (id);
CREATE INDEX webhook_mail_due ON webhook_mail USING btree (next_attempt_at) WHERE (next_attempt_at IS NOT NULL);
CREATE INDEX webhook_mail_due_for_operators ON webhook_mail USING btree (is_test DESC, next_attempt_at) WHERE ((tenant IS NULL) AND (next_attempt_at IS NOT NULL));
CREATE INDEX webhook_mail_of_tenant ON webhook_mail USING btree (tenant, created_at);
CREATE INDEX webhook_mail_unsent ON webhook_mail USING btree (COALESCE(tenant, ''::text), recipient, created_at) WHERE ((sent_at IS NULL) AND (NOT is_test));

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_mail AS
 SELECT id,
    tenant,
        CASE
            WHEN (recipient = ANY (( SELECT t.contacts
               FROM @views@.webhook_tenants t)::text[])) THEN recipient
            ELSE 'people of your team'::text
        END AS recipient,
    items,
    attempts,
    next_attempt_at,
    sent_at,
    created_at,
        CASE
            WHEN (last_error IS NOT NULL) THEN ''::text
            ELSE NULL::text
        END AS last_error
   FROM webhook_mail m
  WHERE ((tenant = fencepost_tenant()) AND ((created_at < ( SELECT webhook_tenant_since() AS webhook_tenant_since)) IS NOT TRUE));


-- How far each tenant's dead letters were checked for e-mail, and when, if that check found some.
CREATE TABLE webhook_dead_letter_mail (
    tenant text NOT NULL COLLATE pg_catalog."C",
    checked_until timestamp with time zone NOT NULL,
    mailed_at timestamp with time zone
);
ALTER TABLE ONLY webhook_dead_letter_mail
    ADD CONSTRAINT webhook_dead_letter_mail_pkey PRIMARY KEY (tenant);


-- The pauses and certificates that customers have been told of, so that each is told once.
CREATE TABLE webhook_notices (
    subscription_id uuid NOT NULL,
    kind text NOT NULL,
    since timestamp with time zone NOT NULL
);
ALTER TABLE ONLY webhook_notices
    ADD CONSTRAINT webhook_notices_pkey PRIMARY KEY (subscription_id, kind);
