-- Dashboards of 0.3.0 fail on a last_error that they do not know. So token_unavailable is stored there as http_5xx without a
-- status, which no response gives. Queries that show a delivery's error read it through this function.
CREATE FUNCTION webhook_error(last_error text, last_status integer) RETURNS text
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    AS $$ SELECT CASE WHEN last_error = 'http_5xx' AND coalesce(last_status, 0) = 0 THEN 'token_unavailable' ELSE last_error END $$;
