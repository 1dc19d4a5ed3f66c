-- These functions serve this revision and 0150_secrets.sql, which drops them.
-- Masking a masked URL again needs no key. The words are those of fencepost/text.py in 0.9.0.
CREATE OR REPLACE FUNCTION webhook_mask_path(url text) RETURNS text
LANGUAGE sql IMMUTABLE AS $$
SELECT regexp_replace(
    url,
    '(?<!:/)/(?!(?:api|callbacks?|catch|demo|events?|hooks?|in|inbound|incoming|json|notifications|notify|oauth2?'
        '|practice|receive|services|test|token|v[123]|webhooks?)(?:[/?]|$))[^/?]+',
    '/***',
    'g')
$$;

-- Masks the URLs in an audit entry's parameters or an OAuth2 client, and keeps only the names of the client's parameters.
CREATE OR REPLACE FUNCTION webhook_mask_fields(fields jsonb) RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
    RETURN coalesce((
        SELECT jsonb_object_agg(f.key, CASE
                   WHEN f.key IN ('url', 'endpoint_masked', 'token_url') AND jsonb_typeof(f.value) = 'string'
                        THEN to_jsonb(webhook_mask_path(f.value #>> '{}'))
                   WHEN f.key = 'oauth2' AND jsonb_typeof(f.value) = 'object'
                        THEN webhook_mask_fields(f.value)
                   WHEN f.key = 'parameters' AND jsonb_typeof(f.value) = 'object'
                        THEN to_jsonb(ARRAY(SELECT k FROM jsonb_object_keys(f.value) k ORDER BY k COLLATE "C"))
                   ELSE f.value END)
          FROM jsonb_each(fields) f), fields);
END $$;

-- Masks the URL in a message such as "302 Found to /in/, not followed". It may be relative.
CREATE OR REPLACE FUNCTION webhook_mask_redirect(message text) RETURNS text
LANGUAGE sql IMMUTABLE AS $$
SELECT coalesce(replace(message, ' to ' || url, ' to ' || CASE WHEN url ~ '^(\w+:)?/' THEN webhook_mask_path(url)
                                                              ELSE substr(webhook_mask_path('/' || url), 2) END),
                message)
  FROM split_part(substring(message FROM '^3\d\d[A-Za-z ]* to (.*)'), ', not followed', 1) AS url
$$;

-- This is the only change that a trail row ever gets. No other transaction sees the guard lifted.
CREATE OR REPLACE FUNCTION webhook_mask_trails(delivery_ids uuid[]) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    guard CONSTANT text := pg_get_functiondef('webhook_refuse_change'::regproc);
BEGIN
    CREATE OR REPLACE FUNCTION webhook_refuse_change() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    UPDATE webhook_delivery_attempts a
       SET detail = CASE WHEN a.detail ->> 'url' IS NULL THEN a.detail
                         ELSE a.detail || jsonb_build_object('url', webhook_mask_path(a.detail ->> 'url')) END,
           error_message = webhook_mask_redirect(a.error_message)
      FROM unnest(delivery_ids) AS d(id)
     WHERE a.delivery_id = ANY (ARRAY[d.id])
       AND (a.detail ->> 'url' <> webhook_mask_path(a.detail ->> 'url')
            OR a.error_message ^@ '3' AND a.error_message <> webhook_mask_redirect(a.error_message));
    EXECUTE guard;
END $$;

-- Masks the trail rows that 0.8.0 has written since the last call. Its comment has the first transaction that is left.
CREATE OR REPLACE FUNCTION webhook_mask_new_trails() RETURNS void
LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    since CONSTANT bigint := obj_description('webhook_mask_new_trails'::regproc, 'pg_proc');
    seen CONSTANT pg_snapshot := pg_current_snapshot();
BEGIN
    PERFORM webhook_mask_trails(ARRAY(
        SELECT DISTINCT a.delivery_id FROM webhook_delivery_attempts a
         WHERE a.written_in BETWEEN since AND pg_snapshot_xmax(seen)::text::bigint AND a.state IN ('ATTEMPTED', 'FAILED')));
    EXECUTE format('COMMENT ON FUNCTION webhook_mask_new_trails IS %L', pg_snapshot_xmin(seen));
END $$;

-- The comment tells the last step which audit entries 0.8.0 wrote after this one began.
-- It leaves a margin for entries that have their id, but are not yet committed.
DO $$ BEGIN
    EXECUTE format('COMMENT ON FUNCTION webhook_mask_fields IS %L',
                   (SELECT coalesce(max(id), 0) - 1000 FROM webhook_operator_actions));
END $$;
