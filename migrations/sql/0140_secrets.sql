-- These two functions serve this revision and 0142_secrets.sql, which drops them.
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

-- The comment tells the last step which audit entries 0.8.0 wrote after this one began.
-- It leaves a margin for entries that have their id, but are not yet committed.
DO $$ BEGIN
    EXECUTE format('COMMENT ON FUNCTION webhook_mask_fields IS %L',
                   (SELECT coalesce(max(id), 0) - 1000 FROM webhook_operator_actions));
END $$;
