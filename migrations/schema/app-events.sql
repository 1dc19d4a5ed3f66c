-- Written by `make docs`, and installed in a new database. To change it, add a migration.
-- @schema@ is the installation's schema, and @views@ that of the tenants' views. The rights are in grants.toml.

-- Raises a subscription's version at a transaction's first change. A statement may raise it too, for what other tables hold.
CREATE FUNCTION webhook_keep_version() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    AS $$
DECLARE
    -- With its time, because transaction ids repeat after a restore.
    this_transaction CONSTANT text := pg_current_xact_id() || ' ' || extract(epoch FROM transaction_timestamp());
BEGIN
    IF TG_OP = 'INSERT' THEN
        NEW.changed_in := this_transaction;
    ELSIF OLD.removed_at IS NOT NULL OR OLD.changed_in = this_transaction THEN
        NEW.version := OLD.version;
    ELSIF fencepost_settings_of(NEW) <> fencepost_settings_of(OLD) THEN
        NEW.version := OLD.version + 1;
        NEW.changed_in := this_transaction;
    END IF;
    RETURN NEW;
END $$;


-- What counts as a change of a subscription: every column that is not bookkeeping.
CREATE FUNCTION fencepost_settings_of(s webhook_subscriptions) RETURNS jsonb
    LANGUAGE plpgsql STABLE
    AS $$
BEGIN
    -- A sealed value ends in its authentication tag, which stays the same when the keys are rotated.
    s.endpoint_sealed := substr(s.endpoint_sealed, length(s.endpoint_sealed) - 15);
    s.headers_sealed := substr(s.headers_sealed, length(s.headers_sealed) - 15);
    s.oauth2_sealed := substr(s.oauth2_sealed, length(s.oauth2_sealed) - 15);
    s.certificate_sealed := substr(s.certificate_sealed, length(s.certificate_sealed) - 15);
    RETURN to_jsonb(s) - '{changed_in, config_version, created_at, updated_at, paused_at, resumed_at, tenant_since, types_since,
                           event_type_patterns, former_types, former_signatures, off_periods, import_ids,
                           keeps_bodies}'::text[];
END $$;


-- Remembers who acts in this transaction, as the audit log names them.
CREATE FUNCTION webhook_note_actor() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM pg_catalog.set_config('fencepost.actor', NEW.actor, true);
    RETURN NULL;
END $$;


-- Publishes that an endpoint was added, changed or removed.
CREATE FUNCTION webhook_tell_of_endpoint() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    subscribers CONSTANT bigint := hashtextextended('webhook_app_subscribers', 0);
    endpoint webhook_subscriptions;
    event_type text;
BEGIN
    -- A change either commits before a new subscriber does, and so is in its first listing, or sees that subscriber.
    -- The lock is a transaction's last, and is never upgraded, so it cannot deadlock.
    IF (SELECT bool_or(s.changed_in = NEW.changed_in) FROM webhook_subscriptions s
         WHERE fencepost_names_app_events(s.event_types)) THEN
        PERFORM pg_advisory_xact_lock(subscribers);
    ELSE
        PERFORM pg_advisory_xact_lock_shared(subscribers);
    END IF;
    SELECT * INTO endpoint FROM webhook_subscriptions s WHERE s.id = NEW.id;
    event_type := 'fencepost.app.endpoint.' || CASE WHEN endpoint.removed_at IS NOT NULL THEN 'removed'
                                                    WHEN TG_OP = 'INSERT' THEN 'added' ELSE 'changed' END;
    IF FOUND AND webhook_has_app_subscriber(event_type) THEN
        PERFORM webhook_write_app_event(
            event_type, coalesce(nullif(current_setting('fencepost.actor', true), ''), 'sql ' || session_user), endpoint, '{}');
    END IF;
    RETURN NULL;
END $$;


-- Publishes that a delivery became a dead letter.
CREATE FUNCTION webhook_tell_of_dead_letter() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO @schema@, pg_temp
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    AS $$
DECLARE
    event_type CONSTANT text := 'fencepost.app.delivery.dead_lettered';
    endpoint webhook_subscriptions;
BEGIN
    -- Telling of these events' own deaths could go on for ever.
    IF NEW.event_type LIKE 'fencepost.app.%' OR NOT webhook_has_app_subscriber(event_type) THEN
        RETURN NULL;
    END IF;
    -- A test or a filtered delivery is discarded as it dies, and this transaction may have gone on to discard any other.
    IF (SELECT d.discarded_at IS NULL FROM webhook_deliveries d WHERE d.id = NEW.id) IS NOT TRUE THEN
        RETURN NULL;
    END IF;
    SELECT * INTO endpoint FROM webhook_subscriptions s WHERE s.id = NEW.subscription_id;
    -- Workers are about to discard these.
    IF endpoint.removed_at IS NOT NULL OR NEW.dead_reason = 'payload_erased' THEN
        RETURN NULL;
    END IF;
    PERFORM webhook_write_app_event(
        event_type,
        coalesce('worker ' || OLD.worker_id, nullif(current_setting('fencepost.actor', true), ''), 'worker'),
        endpoint,
        jsonb_build_object('delivery', jsonb_build_object(
            'id', NEW.id, 'event_id', NEW.event_id, 'event_type', NEW.event_type,
            'reason', NEW.dead_reason, 'status', NEW.last_status)));
    RETURN NULL;
END $$;


-- Whether anybody subscribes to a type of event for the application. If not, none is written.
CREATE FUNCTION webhook_has_app_subscriber(event_type text) RETURNS boolean
    LANGUAGE plpgsql
    AS $$
BEGIN
    -- One that is off counts too, so that it can be sent what passed it by.
    RETURN (SELECT bool_or(s.removed_at IS NULL AND coalesce(s.tenant, '*') = '*'
                           AND fencepost_takes_type(fencepost_patterns(s.event_types), event_type))
              FROM webhook_subscriptions s WHERE fencepost_names_app_events(s.event_types)) IS TRUE;
END $$;


-- Whether any of a subscription's event types begins with fencepost.app.
CREATE FUNCTION fencepost_names_app_events(event_types text[]) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL RESTRICTED
    AS $$ SELECT EXISTS (SELECT FROM unnest(event_types) AS t(glob) WHERE t.glob LIKE 'fencepost.app.%') $$;


-- Writes an event for the application. It has no tenant, so no tenant sees it and no erasure takes it.
CREATE FUNCTION webhook_write_app_event(event_type text, actor text, s webhook_subscriptions, more jsonb) RETURNS void
    LANGUAGE plpgsql
    AS $$
DECLARE
    moment CONSTANT timestamptz := fencepost_now();
    state CONSTANT text := CASE WHEN s.removed_at IS NOT NULL THEN 'removed' ELSE s.state END;
    body bytea;
BEGIN
    body := convert_to((more || jsonb_build_object(
        'type', event_type,
        'tenant', s.tenant,
        'actor', actor,
        'timestamp', to_char(moment AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"'),
        'endpoint', jsonb_build_object(
            'id', s.id, 'version', s.version, 'name', s.name, 'url', s.endpoint_masked, 'state', state,
            'event_types', s.event_types, 'managed', s.managed, 'metadata', s.metadata)))::text, 'UTF8');
    PERFORM fencepost_insert_events(
        'fencepost', moment, fencepost_uuid7(moment), event_type, 'application/json', octet_length(body), payload => body);
END $$;
