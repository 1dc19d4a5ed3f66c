CREATE VIEW webhook_incidents AS SELECT * FROM webhook_incidents i WHERE i.tenant = fencepost_tenant();

CREATE VIEW webhook_incident_steps AS
SELECT * FROM webhook_incident_steps s WHERE (SELECT true FROM webhook_incidents i WHERE i.id = s.incident_id);

CREATE VIEW webhook_open_incidents AS
SELECT * FROM webhook_open_incidents o WHERE (SELECT true FROM webhook_incidents i WHERE i.id = o.id);

-- The mail server's words are the operator's.
CREATE VIEW webhook_mail AS
SELECT m.id, m.tenant, m.recipient, m.items, m.attempts, m.next_attempt_at, m.sent_at, m.created_at,
       CASE WHEN m.last_error IS NOT NULL THEN '' END AS last_error
  FROM webhook_mail m WHERE m.tenant = fencepost_tenant();

-- The event log tells a type that was withheld from one that nobody chose.
CREATE VIEW webhook_once_private_types AS
SELECT * FROM webhook_once_private_types p WHERE p.name <> ALL ((SELECT webhook_closed_types(fencepost_tenant()))::text[]);
