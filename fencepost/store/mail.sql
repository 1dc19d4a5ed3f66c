-- The queue of e-mail, and the news from which tenants' messages are made.

-- name: take_news
SELECT pg_try_advisory_xact_lock('webhook_news'::regclass::oid::integer, 0) AND EXISTS (SELECT FROM webhook_news)

-- name: note_news
-- Each stage of a certificate is told, though two have the same reason.
INSERT INTO webhook_news AS n (subscription_id, topic, tenant, reason, since)
VALUES (%(id)s, %(topic)s, %(tenant)s, %(reason)s, %(since)s)
    ON CONFLICT (subscription_id, topic) DO UPDATE
   SET reason = excluded.reason, since = excluded.since, noted_at = excluded.noted_at,
       told = CASE WHEN n.topic = 'deliveries' THEN n.told END

-- name: note_recoveries
-- An endpoint has recovered when its notices are over and a request has succeeded.
UPDATE webhook_news n SET reason = 'recovered', since = fencepost_now(), noted_at = fencepost_now()
 WHERE n.topic = 'deliveries' AND n.reason <> 'recovered'
   AND (SELECT true FROM webhook_notices o WHERE o.subscription_id = n.subscription_id AND o.kind IN ('failing', 'paused') LIMIT 1) IS NULL
   AND (SELECT s.state = 'active' FROM webhook_subscriptions s WHERE s.id = n.subscription_id)
   AND (SELECT true FROM webhook_failing_subscriptions f WHERE f.subscription_id = n.subscription_id) IS NULL
   AND (SELECT true FROM webhook_rollups r
         WHERE r.subscription_id = n.subscription_id AND r.minutes = 1 AND r.delivered > 0
           AND r.starts_at >= date_trunc('minute', n.noted_at)
         LIMIT 1)

-- name: forget_news
-- Nobody hears of a recovery from what they were never told. A pause that has ended is no news either.
DELETE FROM webhook_news n
 WHERE (n.reason = 'recovered' AND coalesce(n.told, 'recovered') = 'recovered')
    OR (SELECT {is_ours} AND CASE WHEN n.topic = 'certificate' THEN s.certificate_expires_at = n.since
                                  ELSE n.told IS NOT NULL OR n.reason NOT LIKE 'paused%%' OR s.state = 'paused' END
          FROM webhook_subscriptions s WHERE s.id = n.subscription_id AND s.removed_at IS NULL) IS NOT TRUE

-- name: claim_news
-- A tenant's news waits while its last message is unsent or recent, and then goes into one.
WITH
t AS MATERIALIZED (SELECT fencepost_now() AS now),
due AS MATERIALIZED (
    SELECT c.id, c.contacts
      FROM (SELECT DISTINCT tenant FROM webhook_news WHERE reason IS DISTINCT FROM told) n
     CROSS JOIN t
     CROSS JOIN LATERAL (SELECT * FROM webhook_tenants c WHERE c.id = n.tenant AND cardinality(c.contacts) > 0 OFFSET 0) c
     WHERE (SELECT count(DISTINCT m.created_at) < %(most_a_day)s
                   AND bool_or(coalesce(m.sent_at, m.created_at) > t.now - %(gap)s) IS NOT TRUE
                   AND bool_and(m.sent_at IS NULL AND m.next_attempt_at IS NOT NULL) IS NOT TRUE
              FROM webhook_mail m WHERE m.tenant = c.id AND m.created_at > t.now - interval '24 hours')
     LIMIT %(limit)s
)
UPDATE webhook_news n SET told = n.reason
  FROM due, webhook_subscriptions s
 WHERE n.tenant = due.id AND n.reason IS DISTINCT FROM n.told AND s.id = n.subscription_id
RETURNING n.tenant, due.contacts, n.subscription_id, s.name, s.endpoint_origin AS origin, n.reason, n.since

-- name: add
INSERT INTO webhook_mail (tenant, recipient, items, next_attempt_at, created_at)
SELECT %(tenant)s, recipient, %(items)s, t.now, t.now
  FROM unnest(%(recipients)s::text[]) AS recipient, (SELECT fencepost_now() AS now OFFSET 0) t

-- name: lock_waiting
SELECT id, items FROM webhook_mail
 WHERE tenant IS NULL AND recipient = %(recipient)s AND attempts = 0 AND next_attempt_at IS NOT NULL
   FOR UPDATE

-- name: set_items
UPDATE webhook_mail SET items = %(items)s WHERE id = %(id)s

-- name: add_for_operator
INSERT INTO webhook_mail (recipient, items, next_attempt_at)
SELECT %(recipient)s, %(items)s, greatest(fencepost_now(), max(coalesce(sent_at, next_attempt_at)) + %(gap)s)
  FROM webhook_mail WHERE tenant IS NULL AND recipient = %(recipient)s AND created_at > fencepost_now() - interval '1 hour'

-- name: claim
-- A recipient's messages go in order. So while the server is down, an operator's alerts gather in the second.
UPDATE webhook_mail SET attempts = attempts + 1, next_attempt_at = fencepost_now() + %(lease)s
 WHERE id = (SELECT m.id FROM webhook_mail m
              WHERE m.next_attempt_at <= (SELECT fencepost_now())
                AND {is_our_environment}
                AND NOT EXISTS (SELECT FROM webhook_mail o
                                 WHERE o.next_attempt_at IS NOT NULL AND o.recipient = m.recipient AND o.created_at < m.created_at
                                   AND o.tenant IS NOT DISTINCT FROM m.tenant)
              ORDER BY m.next_attempt_at LIMIT 1 FOR UPDATE SKIP LOCKED)
RETURNING id, tenant, recipient, items, attempts, created_at,
          tenant IS NULL OR coalesce(recipient = ANY ((SELECT c.contacts FROM webhook_tenants c WHERE c.id = tenant)::text[]), false) AS is_wanted

-- name: settle
UPDATE webhook_mail
   SET sent_at = CASE WHEN %(error)s::text IS NULL THEN fencepost_now() END, last_error = %(error)s,
       next_attempt_at = CASE WHEN created_at > fencepost_now() - %(patience)s THEN fencepost_now() + %(wait)s::interval END
 WHERE id = %(id)s AND attempts = %(attempts)s

-- name: drop
DELETE FROM webhook_mail WHERE id = %(id)s

-- name: forget_mail
DELETE FROM webhook_mail m
 WHERE m.created_at < fencepost_now() - %(keep)s
    OR (SELECT c.removed_at IS NOT NULL FROM webhook_tenants c WHERE c.id = m.tenant)

-- name: read_trouble
SELECT count(*), (array_agg(last_error ORDER BY created_at DESC))[1]
  FROM webhook_mail
 WHERE last_error IS NOT NULL AND (next_attempt_at IS NOT NULL OR created_at > fencepost_now() - interval '24 hours')
