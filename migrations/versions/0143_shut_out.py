"""The last step to 0.9.0: it shuts out earlier workers and dashboards, and drops what they used.

Locks: ACCESS EXCLUSIVE on subscriptions, tenants, tokens, sessions, bulk actions, the environment
and their views, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql, state_lists

revision = "0143"
down_revision = "0142"


def upgrade() -> None:
    """Rows and functions come first, because changing them blocks no publisher."""
    execute_sql().execute("SELECT webhook_mask_new_trails()")
    execute_sql("0143_retry_statuses.sql")
    execute_sql("0143_functions.sql", "0143_fleet.sql", "0143_transactions.sql")
    execute_in_views("0143_views.sql")
    execute_sql("0143_shut_out.sql")
    execute_sql().execute(state_lists())
    execute_sql("0143_replays.sql")
    execute_sql("0143_secrets.sql")
    execute_sql("0136_schedules.sql")  # for the subscriptions that were added since
    # These amend the tenants' views as they then stand, so they come last.
    execute_sql("0143_customers.sql", "0141_guest_logins.sql", "0141_recreated.sql")
    execute_in_views("0143_replay_views.sql")
    execute_in_views("0143_customer_views.sql")
