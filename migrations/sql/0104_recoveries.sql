-- The name means the tenants' view until that is dropped, and then the table.
DROP VIEW webhook_recoveries;
DROP TABLE webhook_recoveries;
