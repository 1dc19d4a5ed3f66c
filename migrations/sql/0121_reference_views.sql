-- Sorted first, so that a search for the newest matches looks up only as many events as it returns.
DROP VIEW webhook_reference_hashes;
CREATE VIEW webhook_reference_hashes AS
SELECT * FROM (SELECT * FROM webhook_reference_hashes WHERE tenant = fencepost_tenant() ORDER BY event_id DESC) r
 WHERE (SELECT true FROM webhook_events e WHERE e.id = r.event_id);

CREATE VIEW webhook_hashed_references AS
SELECT * FROM webhook_hashed_references r
 WHERE r.tenant = fencepost_tenant() AND (SELECT true FROM webhook_events e WHERE e.id = r.event_id);

CREATE VIEW webhook_buckets_in_use AS SELECT * FROM webhook_buckets_in_use;
