-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Unfinished deliveries that left for another database before 0.9.0. Their trail stays, and `fencepost verify` must not miss them.
CREATE TABLE webhook_departures (
    delivery_id uuid NOT NULL,
    seq integer NOT NULL
);
ALTER TABLE ONLY webhook_departures
    ADD CONSTRAINT webhook_departures_pkey PRIMARY KEY (delivery_id, seq);


-- The trail: one immutable row for each step of a delivery.
CREATE TABLE webhook_delivery_attempts (
    delivery_id uuid NOT NULL,
    seq integer NOT NULL,
    state text NOT NULL,
    worker_id text,
    fencing_token bigint,
    http_status_code integer,
    latency_ms integer,
    error_message text,
    detail jsonb,
    created_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    written_in bigint DEFAULT ((pg_current_xact_id())::text)::bigint,
    CONSTRAINT trail_state_known CHECK ((state = ANY (webhook_states('trail'::text)))),
    CONSTRAINT webhook_delivery_attempts_seq_check CHECK ((seq >= 1))
)
WITH (autovacuum_vacuum_scale_factor='0.05');
ALTER TABLE ONLY webhook_delivery_attempts
    ADD CONSTRAINT webhook_delivery_attempts_pkey PRIMARY KEY (delivery_id, seq);
CREATE INDEX webhook_delivery_attempts_new ON webhook_delivery_attempts USING brin (created_at) WITH (autosummarize='on');
CREATE INDEX webhook_delivery_attempts_written ON webhook_delivery_attempts USING btree (written_in);
CREATE TRIGGER webhook_trail_append_only AFTER DELETE OR UPDATE ON webhook_delivery_attempts FOR EACH ROW EXECUTE FUNCTION webhook_refuse_change();
ALTER TABLE webhook_delivery_attempts ENABLE ALWAYS TRIGGER webhook_trail_append_only;
CREATE TRIGGER webhook_trail_no_truncate BEFORE TRUNCATE ON webhook_delivery_attempts FOR EACH STATEMENT EXECUTE FUNCTION webhook_refuse_change();
ALTER TABLE webhook_delivery_attempts ENABLE ALWAYS TRIGGER webhook_trail_no_truncate;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_delivery_attempts AS
 SELECT delivery_id,
    seq,
    state,
    NULL::text AS worker_id,
    NULL::bigint AS fencing_token,
    http_status_code,
    latency_ms,
    created_at,
    written_in,
    (detail ->> 'ip'::text) AS address,
        CASE
            WHEN ((detail ? 'code'::text) IS NOT TRUE) THEN fencepost_summary_without_code(state, http_status_code, (detail ->> 'class'::text), error_message)
            WHEN (state <> 'FAILED'::text) THEN NULL::text
            WHEN ((detail ->> 'code'::text) = ANY (ARRAY['status'::text, 'certificate_invalid'::text, 'client_certificate'::text, 'not_http'::text, 'deadline'::text, 'token_refused'::text, 'filter_failed'::text, 'transform_failed'::text])) THEN error_message
            ELSE (detail ->> 'summary'::text)
        END AS error_message,
        CASE
            WHEN ((state = 'DISCARDED'::text) AND (detail ? 'condition'::text)) THEN jsonb_build_object('condition', (detail -> 'condition'::text))
            WHEN (state = 'DLQ'::text) THEN jsonb_build_object('reason', split_part((detail ->> 'reason'::text), ':'::text, 1))
            WHEN COALESCE(((detail ->> 'code'::text) = 'aborted'::text), (error_message ~ '^(lease lost|the worker stopped)'::text)) THEN '{"class": "local_error"}'::jsonb
            WHEN (state <> ALL (ARRAY['REPLAYED'::text, 'DISCARDED'::text])) THEN ( SELECT jsonb_object_agg(jsonb_each.key, jsonb_each.value) AS jsonb_object_agg
               FROM jsonb_each(a.detail) jsonb_each(key, value)
              WHERE (jsonb_each.key = ANY ('{attempt,method,url,class,reason,delay_ms,due_at,waited_for,tenant_wait,published_at,reused,dns_ms,connect_ms,tls_ms,first_byte_ms}'::text[])))
            WHEN ((detail ->> 'operator'::text) IN ( SELECT o.actor
               FROM @views@.webhook_operator_actions o
              WHERE ((o.target = (a.detail ->> 'replay_id'::text)) AND (o.outcome = 'done'::text)))) THEN detail
            WHEN (((detail ->> 'operator'::text), COALESCE((detail ->> 'reason'::text), ''::text)) IN ( SELECT o.actor,
                COALESCE((o.params ->> 'reason'::text), ''::text) AS "coalesce"
               FROM @views@.webhook_operator_actions o
              WHERE (o.target = (a.delivery_id)::text)
            UNION ALL
             SELECT o.actor,
                r.reason
               FROM (@views@.webhook_discards r
                 JOIN @views@.webhook_operator_actions o ON ((o.target = (r.id)::text))))) THEN (detail - 'replay_id'::text)
            WHEN (detail @> '{"reason": "the endpoint is back", "operator": "a worker"}'::jsonb) THEN (detail || '{"operator": "an operator"}'::jsonb)
            ELSE jsonb_strip_nulls(jsonb_build_object('operator', 'an operator', 'waited_for', (detail -> 'waited_for'::text)))
        END AS detail
   FROM webhook_delivery_attempts a
  WHERE ( SELECT true
           FROM @views@.webhook_deliveries d
          WHERE (d.id = a.delivery_id));
CREATE TRIGGER webhook_trail_own INSTEAD OF INSERT ON @views@.webhook_delivery_attempts FOR EACH ROW EXECUTE FUNCTION webhook_add_to_own_trail();


-- Refuses to update or truncate the trail, and to delete that of an existing delivery.
CREATE FUNCTION webhook_refuse_change() RETURNS trigger
    LANGUAGE plpgsql
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    IF TG_OP = 'DELETE' THEN
        IF NOT EXISTS (SELECT FROM webhook_deliveries d WHERE d.id = OLD.delivery_id) OR fencepost_is_replicating() THEN
            RETURN NULL;
        END IF;
    ELSIF TG_OP = 'TRUNCATE' THEN
        -- Test frameworks truncate every table.
        IF NOT EXISTS (SELECT FROM webhook_delivery_attempts) THEN
            RETURN NULL;
        END IF;
    END IF;
    RAISE EXCEPTION 'the trail is append-only: % of % is refused', TG_OP, TG_TABLE_NAME
        USING ERRCODE = 'insufficient_privilege', TABLE = TG_TABLE_NAME;
END $$;


-- Returns what a tenant may read of a message from a worker before 0077, whose rows have no failure code.
CREATE FUNCTION fencepost_summary_without_code(state text, status integer, class text, message text) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
SELECT CASE WHEN state = 'RELEASED' AND message ^@ 'the token server ' THEN message
            WHEN state <> 'FAILED' THEN NULL
            WHEN class IN ('filter_failed', 'transform_failed') THEN message
            WHEN class = 'token_unavailable' THEN
                 CASE WHEN message ^@ 'the token server answered ' THEN message
                      WHEN message ^@ 'the token server ' THEN split_part(message, ':', 1) END
            WHEN message ~ '^the server (rejected the|requires a) client certificate' THEN message
            WHEN status IS NOT NULL THEN split_part(split_part(message, ';', 1), ' to ', 1)
            WHEN class = 'connect' THEN substring(message FROM '^\S+ port \d+: (.*)')
            WHEN message ~ '^(the certificate is not valid|not an HTTP answer|the (total deadline|time to connect) passed)'
                 THEN message END
$$;


-- Lets a tenant's view insert trail rows, for its own deliveries only.
CREATE FUNCTION webhook_add_to_own_trail() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
BEGIN
    INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, fencing_token, detail, created_at)
    SELECT d.id, NEW.seq, NEW.state, NEW.fencing_token, NEW.detail, NEW.created_at
      FROM webhook_deliveries d WHERE d.id = NEW.delivery_id AND d.tenant = fencepost_tenant();
    IF NOT FOUND THEN
        RAISE with_check_option_violation;
    END IF;
    RETURN NEW;
END $$;


-- Late writes that fencing refused. They are not part of the trail.
CREATE TABLE webhook_fenced_writes (
    id bigint NOT NULL,
    delivery_id uuid NOT NULL,
    worker_id text NOT NULL,
    fencing_token bigint NOT NULL,
    would_write text NOT NULL,
    detail jsonb,
    noted_at timestamp with time zone DEFAULT fencepost_now() NOT NULL,
    written_in bigint DEFAULT ((pg_current_xact_id())::text)::bigint
);
ALTER TABLE ONLY webhook_fenced_writes
    ADD CONSTRAINT webhook_fenced_writes_once UNIQUE (delivery_id, worker_id, fencing_token);
ALTER TABLE ONLY webhook_fenced_writes
    ADD CONSTRAINT webhook_fenced_writes_pkey PRIMARY KEY (id);
CREATE INDEX webhook_fenced_writes_noted ON webhook_fenced_writes USING btree (noted_at);
CREATE INDEX webhook_fenced_writes_written ON webhook_fenced_writes USING btree (written_in);
CREATE TRIGGER webhook_sequence AFTER INSERT ON webhook_fenced_writes FOR EACH ROW EXECUTE FUNCTION webhook_follow_sequence('webhook_fenced_writes_id_seq');
ALTER TABLE webhook_fenced_writes ENABLE REPLICA TRIGGER webhook_sequence;

-- What a tenant sees of it.
CREATE VIEW @views@.webhook_fenced_writes AS
 SELECT id,
    delivery_id,
    worker_id,
    fencing_token,
    would_write,
    detail,
    noted_at,
    written_in
   FROM webhook_fenced_writes
  WHERE false;


-- Numbers them.
ALTER TABLE webhook_fenced_writes ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME webhook_fenced_writes_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
