-- The e-mail queue. A message's created_at is the time for which it was first scheduled.

-- name: read_tenant_contacts
SELECT {mail_recipients} FROM webhook_tenants n WHERE id = %(tenant)s

-- name: lock_operator_mail_queue
-- Serialize changes to the e-mail queued for operators,
-- because alerts and notices about endpoints add to it in separate transactions.
SELECT pg_advisory_xact_lock('webhook_mail'::regclass::oid::integer, 0)

-- name: lock_waiting_messages
SELECT m.id, m.recipient, m.items FROM webhook_mail m
 WHERE {is_unsent} AND m.attempts = 0
 ORDER BY m.recipient, m.created_at
   FOR UPDATE

-- name: is_unsent
-- The unsent messages of a tenant, or of the operators, in the form that the index webhook_mail_unsent has.
coalesce(m.tenant, '') = coalesce(%(tenant)s, '') AND m.sent_at IS NULL AND NOT m.is_test

-- name: set_message_items
UPDATE webhook_mail SET items = %(items)s WHERE id = %(id)s

-- name: queue_message
-- Schedule a new message for when the minimum gap since the recipient's last one has passed,
-- and the daily limit allows it.
-- For a message about a problem, the gap counts only from the last message that also reported a problem.
WITH
earlier AS MATERIALIZED (
    SELECT coalesce(m.sent_at, m.created_at) AS at, strpos(m.items::text, '"is_good": false') > 0 AS is_bad
      FROM webhook_mail m
     WHERE (m.tenant = %(tenant)s OR m.tenant IS NULL AND %(tenant)s::text IS NULL)
       AND m.recipient = %(recipient)s AND m.created_at > fencepost_now() - interval '24 hours' AND NOT m.is_test
),
planned AS (
    SELECT greatest(fencepost_now(), (SELECT max(at) FROM earlier WHERE is_bad OR NOT %(is_bad)s) + %(gap)s,
                    (SELECT at FROM earlier ORDER BY at DESC OFFSET %(max_a_day)s - 1 LIMIT 1)
                    + interval '24 hours') AS at
)
INSERT INTO webhook_mail (tenant, recipient, items, next_attempt_at, created_at)
SELECT %(tenant)s, %(recipient)s, %(items)s, p.at, p.at FROM planned p

-- name: queue_test_message
INSERT INTO webhook_mail (recipient, items, next_attempt_at, is_test)
VALUES (%(recipient)s, %(items)s, fencepost_now(), true) RETURNING id

-- name: lock_due_operator_message
SELECT {status_columns} FROM webhook_mail m
 WHERE m.tenant IS NULL AND m.next_attempt_at <= (SELECT fencepost_now()) AND {is_environment_accepted}
 ORDER BY m.is_test DESC, m.next_attempt_at
 LIMIT 1 FOR UPDATE SKIP LOCKED

-- name: lock_due_message
SELECT {status_columns} FROM webhook_mail m
 WHERE m.next_attempt_at <= (SELECT fencepost_now()) AND {is_environment_accepted}
 ORDER BY m.next_attempt_at
 LIMIT 1 FOR UPDATE SKIP LOCKED

-- name: postpone_behind_earlier_message
-- Postpone a new message until its recipient's earlier message is due, unless the failure was specific to that message.
-- So while the mail server is down, only the first message is retried, and the second collects new items.
-- Later claims do not have to read a postponed message.
-- The lock ensures that the worker that records the earlier message's outcome sees this change.
UPDATE webhook_mail SET next_attempt_at = greatest(earlier.due_at, fencepost_now() + interval '5 seconds')
  FROM (SELECT m.next_attempt_at AS due_at FROM webhook_mail m
         WHERE {is_unsent} AND m.recipient = %(recipient)s AND m.created_at < %(created_at)s
           AND m.next_attempt_at IS NOT NULL AND starts_with(m.last_error, %(own_failure)s) IS NOT TRUE
         ORDER BY m.created_at
         LIMIT 1 FOR SHARE) AS earlier
 WHERE id = %(id)s AND attempts = 0 AND NOT is_test

-- name: claim_message
UPDATE webhook_mail SET attempts = attempts + 1, next_attempt_at = fencepost_now() + %(lease)s
 WHERE id = %(id)s
RETURNING id, tenant, recipient, items, attempts, created_at, is_test,
          tenant IS NULL
          OR EXISTS (SELECT FROM webhook_tenants n WHERE n.id = tenant AND recipient = ANY ({mail_recipients})) AS is_wanted,
          (SELECT n.name FROM webhook_tenants n WHERE n.id = tenant) AS tenant_name

-- name: renew_lease
UPDATE webhook_mail SET next_attempt_at = fencepost_now() + %(lease)s WHERE id = %(id)s AND attempts = %(attempts)s

-- name: record_send_outcome
UPDATE webhook_mail
   SET sent_at = CASE WHEN %(error)s::text IS NULL THEN fencepost_now() END, last_error = %(error)s,
       next_attempt_at = CASE WHEN created_at > fencepost_now() - %(patience)s
                              THEN fencepost_now() + %(wait)s::interval END
 WHERE id = %(id)s AND attempts = %(attempts)s

-- name: lock_other_messages_to_recipient
SELECT {status_columns} FROM webhook_mail m
 WHERE {is_unsent} AND m.recipient = %(recipient)s AND m.next_attempt_at IS NOT NULL AND m.id <> %(id)s
   AND (m.attempts = 0 OR %(is_sent)s AND m.created_at < %(created_at)s)
 ORDER BY m.created_at
   FOR UPDATE SKIP LOCKED

-- name: reschedule_message
UPDATE webhook_mail SET next_attempt_at = %(at)s WHERE id = %(id)s

-- name: retry_failed_messages_now
-- A test message has shown that the mail server works again, so retry the failed messages now.
-- One that is due within the time that a worker gets for sending ("lease") is left alone,
-- because a worker may be sending it.
UPDATE webhook_mail SET next_attempt_at = fencepost_now()
 WHERE id IN (SELECT m.id FROM webhook_mail m
               WHERE m.next_attempt_at > fencepost_now() + %(lease)s AND m.last_error IS NOT NULL
                 FOR UPDATE SKIP LOCKED)

-- name: delete_message
DELETE FROM webhook_mail WHERE id = %(id)s

-- name: delete_old_mail
-- Test messages that no worker has tried are deleted early:
-- they would keep workers that have no mail server from going idle.
DELETE FROM webhook_mail
 WHERE id = ANY (ARRAY(
       SELECT m.id FROM webhook_mail m
        WHERE m.created_at < fencepost_now() - CASE WHEN m.is_test AND m.attempts = 0 THEN %(test_life)s
                                                    ELSE %(keep)s END
           OR (SELECT c.removed_at IS NOT NULL FROM webhook_tenants c WHERE c.id = m.tenant)
        LIMIT %(limit)s FOR UPDATE SKIP LOCKED))

-- name: read_send_failure_summary
-- Count the failed messages. A failed test message is ignored once any later message has been sent.
SELECT count(*), (array_agg(m.last_error ORDER BY m.created_at DESC))[1]
  FROM webhook_mail m
 WHERE m.last_error IS NOT NULL
   AND (m.next_attempt_at IS NOT NULL OR m.created_at > fencepost_now() - interval '24 hours')
   AND NOT (m.is_test AND EXISTS (SELECT FROM webhook_mail o WHERE o.sent_at >= m.created_at))

-- name: was_any_mail_attempted
SELECT EXISTS (SELECT FROM webhook_mail WHERE sent_at IS NOT NULL OR last_error IS NOT NULL)

-- name: status_columns
m.id, m.tenant, m.recipient, m.items, m.attempts, m.created_at, m.next_attempt_at, m.sent_at, m.last_error

-- name: read_test_message_status
SELECT {status_columns} FROM webhook_mail m WHERE m.id = %(id)s AND m.is_test

-- name: list_unsent_messages
SELECT {status_columns} FROM webhook_mail m WHERE m.sent_at IS NULL AND NOT m.is_test
 ORDER BY m.tenant IS NULL DESC, m.created_at DESC
 LIMIT %(limit)s

-- name: list_mail_about_incident
SELECT {status_columns} FROM webhook_mail m
 WHERE (m.tenant = %(tenant)s OR m.tenant IS NULL) AND m.created_at >= %(since)s - interval '1 hour'
   AND strpos(m.items::text, %(incident)s) > 0
 ORDER BY m.created_at, m.recipient
 LIMIT %(limit)s
