-- The nodes of a fleet, where tenants live, and the local changes that nodes report to the owner.

-- name: list_nodes
SELECT n.name, n.id, n.address, n.is_owner, n.name = (SELECT t.name FROM webhook_this_node t) AS is_here
  FROM webhook_nodes n ORDER BY n.is_owner DESC, n.name

-- name: read_tenant_home_nodes
SELECT id, node FROM webhook_tenants WHERE id = ANY (%(tenants)s) AND node IS NOT NULL

-- name: read_tenant_home_and_former_nodes
SELECT node, former_nodes FROM webhook_tenants WHERE id = %(tenant)s

-- name: write_replication_mark
SELECT webhook_mark_copies()

-- name: read_replication_mark
SELECT mark FROM webhook_nodes WHERE is_owner

-- name: is_report_to_owner_due
SELECT EXISTS (SELECT FROM webhook_reports) OR n.marked_at < fencepost_now() - %(interval)s
  FROM webhook_nodes n WHERE n.is_owner

-- name: list_reports_to_owner
SELECT relation, id, learned::text FROM webhook_reports ORDER BY relation, id LIMIT %(maximum)s

-- name: apply_report_on_owner
SELECT webhook_take_report(%(relation)s, %(id)s, %(learned)s::jsonb)

-- name: delete_sent_report
DELETE FROM webhook_reports
 WHERE relation = %(relation)s AND id = %(id)s
   AND learned = %(learned)s::jsonb                    -- guard: something newer is still to be reported
