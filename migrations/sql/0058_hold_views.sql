-- A bound request reads what its own transaction has edited.
CREATE VIEW webhook_new_edits AS SELECT made_in, subject FROM webhook_new_edits WHERE made_in = pg_current_xact_id_if_assigned();

GRANT SELECT ON webhook_new_edits TO fencepost_tenant;
