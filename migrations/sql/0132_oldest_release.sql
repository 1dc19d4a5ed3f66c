DROP TRIGGER webhook_incidents_untold_end ON webhook_incidents;
DROP FUNCTION webhook_skip_untold_end();

UPDATE fencepost_schema_version SET serves_from = greatest(serves_from, '0131');
