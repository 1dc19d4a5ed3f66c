-- A template: fencepost.store.schema.state_lists fills in the lists from fencepost/deliveries/states.py.
CREATE OR REPLACE FUNCTION webhook_states(list text) RETURNS text[] LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE AS $$
BEGIN
    RETURN CASE list
        WHEN 'all' THEN ARRAY[{states}]
        WHEN 'held' THEN ARRAY[{held}]
        WHEN 'unfinished' THEN ARRAY[{unfinished}]
        WHEN 'trail' THEN ARRAY[{trail}]
        WHEN 'moves' THEN ARRAY[{moves}]
    END;
END $$;
