-- Earlier releases logged a guest's login and logout without the tenant. It begins the actor: "guest acme/u17 (Dana Kim)".
-- Ids may have slashes, so where several tenants fit, the entry of the guest's link decides.
-- This reads the entries after the setting fencepost.after_id, up to fencepost.last_id.
UPDATE webhook_operator_actions o
   SET tenant = (
       SELECT t.id
         FROM string_to_array(substr(o.actor, length('guest ') + 1), '/') AS parts
        CROSS JOIN generate_series(1, cardinality(parts)) AS n
        CROSS JOIN LATERAL (SELECT t.id FROM webhook_tenants t WHERE t.id = array_to_string(parts[:n], '/') OFFSET 0) t
        ORDER BY o.target IN (SELECT coalesce(l.params ->> 'guest', '') FROM webhook_operator_actions l
                               WHERE l.target = t.id COLLATE "default" AND l.id < o.id ORDER BY l.id DESC LIMIT 100) DESC,
                 n DESC
        LIMIT 1)
 WHERE o.id > current_setting('fencepost.after_id')::bigint AND o.id <= current_setting('fencepost.last_id')::bigint
   AND o.tenant IS NULL AND o.action IN ('guest.login', 'guest.logout');
