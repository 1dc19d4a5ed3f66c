-- The trail is immutable, so the rows of earlier workers never get a code. Their wording cannot change either.
CREATE FUNCTION fencepost_summary_without_code(state text, status integer, class text, message text) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$
SELECT CASE WHEN state = 'RELEASED' AND message ^@ 'the token server ' THEN message
            WHEN state <> 'FAILED' THEN NULL
            WHEN class IN ('filter_failed', 'transform_failed') THEN message
            WHEN class = 'token_unavailable' THEN
                 CASE WHEN message ^@ 'the token server answered ' THEN message
                      WHEN message ^@ 'the token server ' THEN split_part(message, ':', 1) END
            WHEN message ~ '^the server (rejected the|requires a) client certificate' THEN message
            WHEN status IS NOT NULL THEN split_part(split_part(message, ';', 1), ' to ', 1)
            WHEN class = 'connect' THEN substring(message FROM '^\S+ port \d+: (.*)')
            WHEN message ~ '^(the certificate is not valid|not an HTTP answer|the (total deadline|time to connect) passed)'
                 THEN message END
$$;
