"""The last step to 0.9.0: it shuts out earlier workers and dashboards, and drops what they used.

Locks: ACCESS EXCLUSIVE on subscriptions, tenants, events, the outboxes, idempotency keys, tokens,
sessions, workers, bulk actions, a few small tables and their views, for catalog changes. Workers
and then publishers wait meanwhile, as ``0150_locks.sql`` explains.
"""

from alembic import context

from fencepost.store.installation.transactions import wait_for_open_transactions
from fencepost.store.schema import execute_in_views, execute_sql, state_lists

revision = "0150"
down_revision = "0149"


def upgrade() -> None:
    """Rows come first, because changing them blocks no publisher."""
    # A publisher must not be left inside a function that names what is dropped here. So earlier
    # revisions replace such functions, and their callers are waited for.
    wait_for_open_transactions(execute_sql(), context.config.attributes["patience"])
    execute_sql().execute("SELECT webhook_mask_new_trails()")
    execute_sql("0150_retry_statuses.sql")
    execute_sql("0150_errors.sql")
    execute_sql("0150_locks.sql")
    execute_sql("0150_retention.sql")
    execute_sql("0150_fan_out.sql")
    execute_sql("0150_publishing.sql")
    execute_sql("0150_functions.sql", "0150_fleet.sql", "0150_transactions.sql")
    execute_in_views("0150_token_views.sql")
    execute_sql("0150_tokens.sql", "0150_reasons.sql")
    execute_sql("0150_subscriptions.sql")
    execute_in_views("0150_views.sql")
    execute_sql("0150_shut_out.sql")
    execute_sql().execute(state_lists())
    execute_sql("0150_replays.sql")
    execute_sql("0150_secrets.sql")
    execute_sql("0136_schedules.sql")  # for the subscriptions that were added since
    # These amend the tenants' views as they then stand, so they come last.
    execute_sql("0150_customers.sql", "0141_guest_logins.sql", "0141_recreated.sql")
    execute_in_views("0150_replay_views.sql")
    execute_in_views("0150_customer_views.sql")
    execute_sql("0150_plans.sql", "0150_customer_limits.sql")
    execute_in_views("0150_plan_views.sql")
    execute_sql("0150_outcomes.sql")
    execute_in_views("0150_outcome_views.sql")
    execute_sql("0150_managed.sql")
    execute_sql("0150_app_events.sql")
    execute_sql("0150_event_checks.sql")
    execute_in_views("0150_twin_views.sql")
    execute_sql("0150_twins.sql")
