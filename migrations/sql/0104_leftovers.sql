-- 0.4.0 noted in webhook_notices that it had told a customer of failures. Note that on the incident instead.
UPDATE webhook_incidents i SET told_at = least(n.since + interval '10 minutes', fencepost_now())
  FROM webhook_notices n
 WHERE n.subscription_id = i.subscription_id AND n.kind = 'failing' AND n.since >= i.began_at
   AND i.told_at IS NULL AND i.closed_at IS NULL;

-- If only workers of 0.4.0 have run since revision 0099, there is no incident yet. The first worker adds the outcomes from the trail.
INSERT INTO webhook_incidents
       (id, subscription_id, tenant, health, cause, status, began_at, opened_at, told_at, failing_since,
        first_failure_id, first_failure_seq, last_failure_id, last_failure_seq, last_failure_at, oldest_delivery_id, review_at)
SELECT fencepost_uuid7(b.began_at), s.id, nullif(s.tenant, '*'), 'failing', webhook_error(e.last_error, e.last_status), e.last_status,
       b.began_at, b.began_at, least(n.since + interval '10 minutes', fencepost_now()), n.since,
       e.id, e.seq - 1, e.id, e.seq - 1, b.began_at, e.id, fencepost_now()
  FROM webhook_notices n
  JOIN webhook_subscriptions s ON s.id = n.subscription_id AND s.removed_at IS NULL
 -- A worker noted the streak a moment after its first failure.
 CROSS JOIN LATERAL (SELECT greatest(n.since - interval '5 seconds', s.tenant_since) AS began_at) b
 CROSS JOIN LATERAL (
       SELECT * FROM webhook_deliveries d
        WHERE d.subscription_id = s.id AND d.last_error IS NOT NULL AND d.updated_at >= b.began_at
        ORDER BY d.id LIMIT 1) e
 WHERE n.kind = 'failing'
    ON CONFLICT (subscription_id) WHERE closed_at IS NULL DO NOTHING;

DELETE FROM webhook_notices WHERE kind = 'failing';
DELETE FROM webhook_failing_subscriptions;

-- 0.4.0 left a tenant's incidents behind when it moved the tenant to another node.
DELETE FROM webhook_incidents i USING webhook_residents r WHERE r.tenant = i.tenant AND r.state = 'gone';

-- Queue the notices that 0.4.0 has published but not mailed, in its words: one message for each contact of a tenant.
WITH
taken AS (DELETE FROM webhook_news RETURNING *),
wording (reason, topic, title, text) AS (
    VALUES ('failing failing', 'failing', 'keeps failing', 'It began at %s.'),
           ('paused failing', 'paused', 'was paused because it kept failing', 'Its events wait until you resume it.'),
           ('paused gone', 'paused', 'was paused', 'Your server answered 410, which asks us to stop. Its events wait until you resume it.'),
           ('paused manual', 'paused', 'was paused by our team', 'Contact support to learn why. Its events wait until you resume it.'),
           ('certificate_expiring expiring', 'certificate_expiring', 'has a client certificate that expires soon',
            'It is valid until %s. Edit the endpoint to replace it.'),
           ('certificate_expiring expired', 'certificate_expiring', 'has a client certificate that has expired',
            'It was valid until %s. Edit the endpoint to replace it.'),
           ('recovered', 'failing', 'works again', 'Events that failed for good can be replayed from the event log.')
),
messages AS (
    SELECT n.tenant, jsonb_agg(jsonb_strip_nulls(jsonb_build_object(
               'title', format('Your webhook endpoint %s %s', s.name, w.title),
               'about', s.endpoint_origin,
               'text', format(w.text, to_char(n.since AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI "UTC"')),
               'is_good', n.reason = 'recovered',
               'topic', s.id || ' ' || w.topic,
               'is_first', n.topic = 'deliveries' AND coalesce(n.told, 'recovered') = 'recovered',
               'kind', split_part(n.reason, ' ', 1),
               'incident_id', (SELECT f.id FROM webhook_open_incidents f WHERE f.subscription_id = s.id AND n.topic = 'deliveries')
           )) ORDER BY s.name, n.topic) AS items
      FROM taken n
      JOIN wording w ON w.reason = n.reason
      JOIN webhook_subscriptions s ON s.id = n.subscription_id AND s.removed_at IS NULL
     WHERE n.reason <> coalesce(n.told, 'recovered')
       -- A worker announces the recovery of an incident that the customer was told of.
       AND (n.reason <> 'recovered'
            OR NOT EXISTS (SELECT FROM webhook_incidents i WHERE i.subscription_id = s.id AND i.told_at IS NOT NULL AND NOT i.is_end_told))
     GROUP BY n.tenant
)
INSERT INTO webhook_mail (tenant, recipient, items, next_attempt_at)
SELECT m.tenant, recipient, m.items::json, fencepost_now()
  FROM messages m
  JOIN webhook_tenants t ON t.id = m.tenant AND t.removed_at IS NULL
 CROSS JOIN unnest(t.contacts) AS recipient
 -- With a mail server, a notice only waited behind an earlier message. Without one, nothing would ever send these.
 WHERE EXISTS (SELECT FROM webhook_mail);
