-- This can be repeated. The last step only swaps these columns for those that 0.8.0 uses, and so writes no row.
ALTER TABLE webhook_subscriptions
    ADD COLUMN IF NOT EXISTS next_state text NOT NULL DEFAULT 'active',
    ADD COLUMN IF NOT EXISTS next_patterns text[] NOT NULL DEFAULT '{%}',
    ADD COLUMN IF NOT EXISTS next_former_types jsonb,
    DROP CONSTRAINT IF EXISTS state_is_known,
    DROP CONSTRAINT IF EXISTS stopped_says_why,
    DROP CONSTRAINT IF EXISTS off_says_since,
    ADD CONSTRAINT state_is_known CHECK (next_state IN ('active', 'paused', 'off')) NOT VALID,
    ADD CONSTRAINT stopped_says_why CHECK ((next_state <> 'active') = (paused_reason IS NOT NULL)) NOT VALID,
    ADD CONSTRAINT off_says_since CHECK ((next_state = 'off') = (off_at IS NOT NULL)) NOT VALID;

-- 0.8.0 stores one that is off as paused, with the pattern (off).
CREATE OR REPLACE FUNCTION webhook_fill_next_columns() RETURNS trigger
    LANGUAGE plpgsql SET search_path FROM CURRENT
    AS $$
BEGIN
    IF NEW.off_at IS NULL THEN
        NEW.next_state := NEW.state;
        NEW.next_patterns := NEW.event_type_patterns || NEW.tenant_patterns;
    ELSE
        NEW.next_state := 'off';
        NEW.next_patterns := fencepost_patterns(NEW.event_types);
    END IF;
    NEW.next_former_types := replace(NEW.former_types::text, '["(off)"]', '[]')::jsonb;
    RETURN NEW;
END $$;

-- Triggers fire in the order of their names, and this one must be the last.
CREATE OR REPLACE TRIGGER webhook_subscriptions_zz_next BEFORE INSERT OR UPDATE ON webhook_subscriptions
    FOR EACH ROW EXECUTE FUNCTION webhook_fill_next_columns();

-- For an index of revision 0149.
CREATE OR REPLACE FUNCTION fencepost_names_app_events(event_types text[]) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL RESTRICTED
    AS $$ SELECT EXISTS (SELECT FROM unnest(event_types) AS t(glob) WHERE t.glob LIKE 'fencepost.app.%') $$;
