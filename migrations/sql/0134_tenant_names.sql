ALTER TABLE webhook_tenants
    ADD COLUMN name text,
    ADD COLUMN is_name_fixed boolean NOT NULL DEFAULT false,
    ADD COLUMN portal_contacts jsonb NOT NULL DEFAULT '{}';
ALTER TABLE webhook_tenant_sessions ADD COLUMN host_user_email text;
ALTER TABLE webhook_workers ADD COLUMN sends_mail boolean NOT NULL DEFAULT false;

-- For search_by_name_prefix. It is empty now, so it need not be built concurrently.
CREATE INDEX webhook_tenants_name ON webhook_tenants ((lower(name) COLLATE "C")) WHERE name IS NOT NULL;

CREATE FUNCTION webhook_erase_name() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    suffix text := format(' (%s)', OLD.id);
BEGIN
    -- They are found by the id, because the name may have changed since.
    UPDATE webhook_alerts a SET note = 'tenant ' || OLD.id || split_part(a.note, suffix, -1)
     WHERE a.kind = 'tenant.paused' AND strpos(a.note, suffix) > 0;
    DELETE FROM webhook_mail m
     WHERE m.tenant IS NULL AND m.next_attempt_at IS NULL AND strpos(m.items::text, suffix) > 0;
    NEW.name := NULL;
    NEW.is_name_fixed := false;
    NEW.portal_contacts := '{}';
    RETURN NEW;
END $$;

CREATE TRIGGER webhook_tenants_name BEFORE UPDATE ON webhook_tenants FOR EACH ROW
    WHEN (NEW.removed_at IS NOT NULL AND OLD.removed_at IS NULL) EXECUTE FUNCTION webhook_erase_name();
ALTER TABLE webhook_tenants ENABLE ALWAYS TRIGGER webhook_tenants_name;

CREATE FUNCTION webhook_set_portal_contact(guest uuid, is_wanted boolean, most integer) RETURNS boolean
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$
DECLARE
    person record;
    wanted jsonb;
BEGIN
    SELECT t.id, t.portal_contacts, s.host_user, s.host_user_email INTO person
      FROM webhook_tenant_sessions s JOIN webhook_tenants t ON t.id = s.tenant
     WHERE s.tenant = fencepost_tenant() AND s.id = guest AND s.role <> 'viewer' AND s.host_user_email IS NOT NULL
       AND t.removed_at IS NULL
       FOR NO KEY UPDATE OF t;
    IF NOT FOUND THEN
        RETURN false;
    END IF;
    IF is_wanted THEN
        wanted := person.portal_contacts || jsonb_build_object(person.host_user, person.host_user_email);
        IF (SELECT count(*) FROM jsonb_object_keys(wanted)) > most THEN
            RETURN false;
        END IF;
    ELSE
        -- The mail to this address stops, also if somebody who shares it has ticked too.
        SELECT coalesce(jsonb_object_agg(c.key, c.value), '{}') INTO wanted FROM jsonb_each_text(person.portal_contacts) c
         WHERE c.key <> person.host_user AND c.value <> person.host_user_email;
    END IF;
    UPDATE webhook_tenants t SET portal_contacts = wanted WHERE t.id = person.id;
    RETURN true;
END $$;
