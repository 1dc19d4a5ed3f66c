-- Rewrapping encrypts the data key of each sealed value with the new key, in batches by primary key.
-- Only the first 98 bytes of a sealed value (sealing.MAX_BLOB_HEADER_BYTES) are read and replaced,
-- so payloads never leave the server.

-- name: read_payload_headers
SELECT event_id AS id, NULL AS part, substring(sealed FOR 98) AS head
  FROM webhook_payloads
 WHERE event_id > %(id)s
 ORDER BY event_id
 LIMIT %(maximum)s;

-- name: read_newest_payload_headers
SELECT event_id AS id, NULL AS part, substring(sealed FOR 98) AS head FROM webhook_payloads
 ORDER BY event_id DESC LIMIT %(maximum)s;

-- name: rewrap_payloads
UPDATE webhook_payloads p
   SET key_id = i.key_id, sealed = i.head || substring(p.sealed FROM 99)
  FROM unnest(%(ids)s::uuid[], %(was)b::bytea[], %(heads)b::bytea[], %(key_ids)s::text[]) AS i(id, was, head, key_id)
 WHERE p.event_id = i.id
   AND substring(p.sealed FOR 98) = i.was;      -- skip a payload that a concurrent rotation has changed

-- name: read_column_headers
SELECT {id} AS id, {part} AS part, substring({column} FOR 98) AS head
  FROM {table}
 WHERE {id} > %(id)s AND {column} IS NOT NULL
 ORDER BY {id}
 LIMIT %(maximum)s;

-- name: rewrap_column
-- Rewrapping does not change what is sent, so a subscription's config_version and updated_at stay as they are.
UPDATE {table} r
   SET {column} = i.head || substring(r.{column} FROM 99)
  FROM unnest(%(ids)s::uuid[], %(was)b::bytea[], %(heads)b::bytea[]) AS i(id, was, head)
 WHERE r.{id} = i.id
   AND substring(r.{column} FOR 98) = i.was;    -- skip a value that an edit or a concurrent rotation has changed

-- name: read_sealed_response_headers
SELECT delivery_id AS id, attempt AS part, substring(sealed FOR 98) AS head
  FROM webhook_responses
 WHERE (delivery_id, attempt) > (%(id)s, %(part)s)
 ORDER BY delivery_id, attempt
 LIMIT %(maximum)s;

-- name: rewrap_responses
UPDATE webhook_responses r
   SET sealed = i.head || substring(r.sealed FROM 99)
  FROM unnest(%(ids)s::uuid[], %(parts)s::integer[], %(was)b::bytea[], %(heads)b::bytea[])
       AS i(id, part, was, head)
 WHERE r.delivery_id = i.id AND r.attempt = i.part
   AND substring(r.sealed FOR 98) = i.was;      -- skip a response that a concurrent rotation has changed

-- name: read_sealed_api_response_headers
SELECT tenant AS id, encode(key_hash, 'hex') AS part, substring(answer FOR 98) AS head
  FROM webhook_answers
 WHERE (tenant, key_hash) > (%(id)s, decode(%(part)s, 'hex')) AND answer IS NOT NULL
 ORDER BY tenant, key_hash
 LIMIT %(maximum)s;

-- name: rewrap_api_responses
UPDATE webhook_answers a
   SET answer = i.head || substring(a.answer FROM 99)
  FROM unnest(%(ids)s::text[], %(parts)s::text[], %(was)b::bytea[], %(heads)b::bytea[]) AS i(id, part, was, head)
 WHERE a.tenant = i.id AND a.key_hash = decode(i.part, 'hex')
   -- Skip a response that a new API call or a concurrent rotation has changed.
   AND substring(a.answer FOR 98) = i.was;

-- name: read_idempotency_macs
-- Events' fingerprints (MACs) are only read, never rewrapped: recomputing one needs the payload.
-- They expire with their idempotency keys.
SELECT key AS id, tenant AS part, mac AS head
  FROM webhook_idempotency_keys
 WHERE (key, tenant) > (%(id)s, %(part)s::text) AND mac IS NOT NULL
 ORDER BY key, tenant
 LIMIT %(maximum)s;
