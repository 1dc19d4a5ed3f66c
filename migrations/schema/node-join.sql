-- Written by `make docs`, for reading. To change the schema, add a migration.

-- What `fencepost node add` adds on every node.
CREATE TRIGGER webhook_fleet_admit BEFORE INSERT ON webhook_tenant_outbox FOR EACH ROW WHEN ((new.tenant IS NOT NULL)) EXECUTE FUNCTION webhook_admit_event();
CREATE TRIGGER webhook_fleet_place AFTER INSERT ON webhook_tenants FOR EACH ROW EXECUTE FUNCTION webhook_place_tenant();
ALTER TABLE webhook_tenants ENABLE ALWAYS TRIGGER webhook_fleet_place;


-- On the owner.
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_api_tokens FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_event_types FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_sessions FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_signing_secrets FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_tenant_sessions FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_tenant_tokens FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_tenants FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE TRIGGER webhook_fleet_note AFTER INSERT OR DELETE OR UPDATE ON webhook_users FOR EACH ROW EXECUTE FUNCTION webhook_note_edit();
CREATE PUBLICATION fencepost_OWNER_ID WITH (publish = 'insert, update, delete, truncate');
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_api_tokens;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_event_types;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_login_links;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_nodes;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_sessions;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_signing_secrets;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_subscriptions;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_tenant_sessions;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_tenant_tokens;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_tenants;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_users;
ALTER PUBLICATION fencepost_OWNER_ID ADD TABLE ONLY webhook_wrapped_keys;


-- On the other nodes, each of which also subscribes to that publication.
CREATE TRIGGER webhook_fleet_arrival BEFORE INSERT OR UPDATE ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_copy_subscription();
ALTER TABLE webhook_subscriptions ENABLE REPLICA TRIGGER webhook_fleet_arrival;
CREATE TRIGGER webhook_fleet_arrival BEFORE UPDATE ON webhook_tenants FOR EACH ROW EXECUTE FUNCTION webhook_copy_tenant();
ALTER TABLE webhook_tenants ENABLE REPLICA TRIGGER webhook_fleet_arrival;
CREATE TRIGGER webhook_fleet_flow AFTER INSERT OR UPDATE ON webhook_subscriptions FOR EACH ROW EXECUTE FUNCTION webhook_keep_flow();
ALTER TABLE webhook_subscriptions ENABLE REPLICA TRIGGER webhook_fleet_flow;
CREATE TRIGGER webhook_fleet_flow AFTER INSERT ON webhook_tenants FOR EACH ROW EXECUTE FUNCTION webhook_add_tenant_flow();
ALTER TABLE webhook_tenants ENABLE REPLICA TRIGGER webhook_fleet_flow;
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_api_tokens FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy('last_used_at');
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_event_types FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_login_links FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_nodes FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_sessions FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy('last_seen_at');
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_signing_secrets FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_subscriptions FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy('state', 'stop_cause', 'paused_reason', 'paused_at', 'updated_at');
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_tenant_sessions FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_tenant_tokens FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy('last_used_at');
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_tenants FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_users FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_guard BEFORE INSERT OR DELETE OR UPDATE ON webhook_wrapped_keys FOR EACH ROW WHEN ((CURRENT_USER <> 'fencepost_owner'::name)) EXECUTE FUNCTION webhook_guard_copy();
CREATE TRIGGER webhook_fleet_removal AFTER UPDATE ON webhook_tenants FOR EACH ROW WHEN ((new.removed_at IS DISTINCT FROM old.removed_at)) EXECUTE FUNCTION webhook_note_removal();
ALTER TABLE webhook_tenants ENABLE REPLICA TRIGGER webhook_fleet_removal;
CREATE TRIGGER webhook_fleet_version AFTER INSERT OR DELETE OR UPDATE ON webhook_event_types FOR EACH ROW EXECUTE FUNCTION webhook_change_catalogue_version();
ALTER TABLE webhook_event_types ENABLE REPLICA TRIGGER webhook_fleet_version;
