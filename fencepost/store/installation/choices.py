"""The settings that the installation has chosen. ``settings/choices.py`` says which and why."""

from typing import Any, Final

from psycopg import Connection
from psycopg.types.json import Jsonb

from fencepost.settings import Settings, is_same_choice
from fencepost.settings.choices import ENFORCED_IN_SQL, LIMITS_OF_ONE_WORKER, Chooser, changes_by
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("installation/choices.sql")


def read_choices(conn: Connection[Any]) -> dict[str, str]:
    """Return the text of each setting that has been chosen."""
    return dict(conn.execute(_SQL.read_choices).fetchall())


def store_choices(conn: Connection[Any], settings: Settings, chooser: Chooser) -> list[str]:
    """Make a starting program's settings the installation's, and describe those that it replaced.

    The caller commits, and has checked that the database is of the program's environment.
    Raises SettingsError, and stores nothing, if they conflict with the other choices.
    """
    stored = read_choices(conn)
    in_force = settings.following(stored)
    changes = changes_by(chooser, stored, settings.own_choices)
    if changes.keys() & ENFORCED_IN_SQL:
        save_publish_settings(
            conn,
            require_sealed=in_force.require_sealed,
            max_payload_bytes=in_force.max_payload_bytes,
        )
    if rows := {name: text for name, text in changes.items() if name not in ENFORCED_IN_SQL}:
        statement = _SQL.store_dashboard_choices if chooser == "dashboard" else _SQL.store_choices
        conn.execute(statement, {"choices": Jsonb(rows)})
    return [
        f"FENCEPOST_{name.upper()} was {stored[name]}, and is now {text}"
        for name, text in changes.items()
        if name in stored and not is_same_choice(name, text, stored[name])
    ]


def save_publish_settings(
    conn: Connection[Any], *, require_sealed: bool, max_payload_bytes: int
) -> None:
    """Store what the publishing functions enforce, as the owner role. The caller commits."""
    params = {"require_sealed": require_sealed, "max_payload_bytes": max_payload_bytes}
    conn.execute(_SQL.save_publish_settings, params)


def report_of_worker(settings: Settings) -> dict[str, str]:
    """Return what a worker was given of the choices that it stores, and its limits on keeping."""
    limits = {name: getattr(settings, name) for name in LIMITS_OF_ONE_WORKER}
    given = changes_by("worker", {}, settings.own_choices)
    return given | {name: str(days) for name, days in limits.items() if days}
