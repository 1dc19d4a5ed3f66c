-- `migrate` has refused a fleet, so these tables hold nothing that an installation needs.
-- CASCADE also drops the tenants' views of them, and the triggers of a node that once left its fleet.
DROP VIEW webhook_obstacles CASCADE;
DROP VIEW webhook_waiting_for_copies;
DROP VIEW webhook_held_requests;
DROP VIEW webhook_absent_subscriptions CASCADE;
DROP VIEW webhook_tenants_behind CASCADE;
DROP VIEW webhook_holds;
DROP TABLE webhook_moves;
DROP TABLE webhook_parcels;
DROP TABLE webhook_receipts;
DROP TABLE webhook_edits;
DROP TABLE webhook_new_edits CASCADE;
DROP TABLE webhook_late_subscriptions;
DROP TABLE webhook_reports;
DROP TABLE webhook_placements;
DROP TABLE webhook_residents CASCADE;
DROP TABLE webhook_this_node;
DROP TABLE webhook_nodes CASCADE;
DROP FUNCTION webhook_refuse_event CASCADE;
DROP FUNCTION webhook_admit_event CASCADE;
DROP FUNCTION webhook_place_tenant CASCADE;
DROP FUNCTION webhook_guard_copy CASCADE;
DROP FUNCTION webhook_copy_subscription CASCADE;
DROP FUNCTION webhook_copy_tenant CASCADE;
DROP FUNCTION webhook_note_edit CASCADE;
DROP FUNCTION webhook_take_report;
DROP FUNCTION webhook_mark_copies;
DROP FUNCTION webhook_take_edits;
DROP FUNCTION webhook_held_tenants;
DROP FUNCTION webhook_held_subscriptions;
DROP FUNCTION webhook_first_unheld;
DROP FUNCTION webhook_first_unheld_without_tenant;

DELETE FROM webhook_alerts WHERE kind LIKE 'node.%';

CREATE VIEW webhook_obstacles AS
SELECT CASE count(*) WHEN 0 THEN 'no_worker' ELSE 'kms_away' END AS reason, max(w.trouble) AS message
  FROM webhook_workers w
 WHERE w.state <> 'stopped' AND w.beat_at > fencepost_now() - interval '30 seconds'
HAVING count(*) = count(w.trouble);
