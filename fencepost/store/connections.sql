-- name: read_default_schema
SELECT {default_schema}

-- name: read_role_prefix
SELECT {role_prefix(%(schema)s)}

-- name: read_single_login
SELECT {single_login(%(views)s)}

-- name: confine_to_tenant
-- With a lower random_page_cost, the planner uses the tenant's index although its rows are scattered.
SELECT set_config('role', coalesce({single_login(%(views)s)}, %(role)s), true),
       set_config('search_path', %(path)s, true),
       set_config('fencepost.tenant', %(tenant)s, true),
       set_config('random_page_cost', '1.1', true),
       set_config('max_parallel_workers_per_gather', '0', true)
