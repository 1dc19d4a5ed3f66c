CREATE OR REPLACE FUNCTION webhook_note_actor() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
    PERFORM pg_catalog.set_config('fencepost.actor', NEW.actor, true);
    RETURN NULL;
END $$;

CREATE OR REPLACE TRIGGER webhook_operator_actions_actor AFTER INSERT ON webhook_operator_actions
    FOR EACH ROW EXECUTE FUNCTION webhook_note_actor();
