"""The last step to 0.9.0: it shuts out earlier workers and dashboards, and drops what they used.

Locks: ACCESS EXCLUSIVE on subscriptions, tenants, tokens, sessions, bulk actions, the environment
and their views, for catalog changes.
"""

from fencepost.store.schema import execute_in_views, execute_sql

revision = "0142"
down_revision = "0141"


def upgrade() -> None:
    """Rows and functions come first, because changing them blocks no publisher."""
    execute_sql().execute("SELECT webhook_mask_new_trails()")
    execute_sql("0142_retry_statuses.sql")
    execute_sql("0142_functions.sql", "0142_fleet.sql", "0142_transactions.sql")
    execute_in_views("0142_views.sql")
    execute_sql("0142_shut_out.sql")
    execute_sql("0142_secrets.sql")
    execute_sql("0136_schedules.sql")  # for the subscriptions that were added since
    # These amend the tenants' views as they then stand, so they come last.
    execute_sql("0142_customers.sql", "0141_guest_logins.sql", "0141_recreated.sql")
    execute_in_views("0142_customer_views.sql")
