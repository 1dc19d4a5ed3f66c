"""Storing the settings that a dashboard was given as the installation's choices."""

from typing import Any

from psycopg import Connection

from fencepost.settings import Settings
from fencepost.store.installation.choices import store_choices
from fencepost.store.installation.environment import read_accepted_environments


def store_dashboards_choices(conn: Connection[Any], settings: Settings) -> list[str] | None:
    """Store its settings, and describe the choices that they replace. The caller commits.

    Returns None, and stores nothing, if the database belongs to another environment.
    """
    environments = read_accepted_environments(conn, settings.environment)
    if not (environments and environments.is_accepted):
        return None
    return store_choices(conn, settings, "dashboard")
