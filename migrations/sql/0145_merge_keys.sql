DROP TABLE webhook_idempotency_keys;
DROP FUNCTION webhook_mirror_key;
ALTER TABLE webhook_tenant_idempotency_keys RENAME TO webhook_idempotency_keys;
ALTER TABLE webhook_idempotency_keys ALTER tenant SET DEFAULT '';

-- The primary key, and since PostgreSQL 18 each NOT NULL, has the table's name in its own.
DO $$
DECLARE
    former text;
BEGIN
    FOR former IN
        SELECT conname FROM pg_constraint WHERE conrelid = 'webhook_idempotency_keys'::regclass AND conname ^@ 'webhook_tenant_'
    LOOP
        EXECUTE format('ALTER TABLE webhook_idempotency_keys RENAME CONSTRAINT %I TO %I', former, replace(former, 'webhook_tenant_', 'webhook_'));
    END LOOP;
END $$;

-- For the programs of 0.8.0 until the last step, with the table's rights. Their fan-out finds a row by its ctid.
CREATE VIEW webhook_tenant_idempotency_keys AS
SELECT key, tenant, event_id, mac, ctid FROM webhook_idempotency_keys WHERE tenant > '';

DO $$
DECLARE
    allowed record;
BEGIN
    FOR allowed IN
        SELECT r.rolname, p.privilege
          FROM pg_class c, aclexplode(c.relacl) a, pg_roles r,
               (VALUES ('SELECT', 'SELECT'), ('UPDATE', 'UPDATE (mac)')) AS p(needed, privilege)
         WHERE c.oid = 'webhook_idempotency_keys'::regclass AND r.oid = a.grantee AND r.oid <> c.relowner
           AND has_column_privilege(r.oid, c.oid, 'mac', p.needed)
    LOOP
        EXECUTE format('GRANT %s ON webhook_tenant_idempotency_keys TO %I', allowed.privilege, allowed.rolname);
    END LOOP;
END $$;
