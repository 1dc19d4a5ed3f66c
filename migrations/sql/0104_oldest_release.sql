DROP TRIGGER webhook_incidents_mirror ON webhook_incidents;
DROP FUNCTION webhook_mirror_incident();
DROP FUNCTION webhook_ensure_partitions;
DROP FUNCTION webhook_attach_partition;
DROP FUNCTION webhook_fan_out_and_lease;

UPDATE fencepost_schema_version SET serves_from = greatest(serves_from, '0103');
