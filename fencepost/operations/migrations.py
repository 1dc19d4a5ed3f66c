"""Creating or upgrading the schema, and storing the settings that the installation remembers."""

from collections.abc import Callable
from typing import Any

from psycopg import Connection

from fencepost.errors import SchemaError
from fencepost.operations.connections import open_cli_connection
from fencepost.settings import Settings
from fencepost.store.connections import read_single_login, schema_of
from fencepost.store.installation import environment, objects
from fencepost.store.installation.choices import store_choices
from fencepost.store.installation.migration import migrate

type _Say = Callable[[str], object]


def migrate_and_store_settings(
    settings: Settings,
    *,
    despite_subscribers: bool = False,
    without_roles: bool = False,
    another_installation: bool = False,
    say: _Say = lambda _line: None,
) -> str:
    """Migrate, store the given settings and the environment, and return the schema revision."""
    if settings.database_url is None:
        raise ValueError("migrating needs a database URL")
    revision = migrate(
        settings.database_url,
        settings.schema,
        despite_subscribers=despite_subscribers,
        may_lack_roles=without_roles or settings.platform,
        may_be_another=another_installation,
        say=say,
    )
    with open_cli_connection(settings, "owner") as conn, conn.transaction():
        schema = schema_of(conn)
        installed = objects.list_installed_objects(conn, schema, revision)
        if fault := objects.describe_row_security(conn, installed):
            raise SchemaError("; ".join(fault))
        verdict = environment.judge_name(conn, settings.environment)
        if verdict and verdict.is_accepted:
            for change in store_choices(conn, settings, "migrate"):
                say(f"Note: {change}.")
        if login := read_single_login(conn, schema):
            say(f"Note: this login cannot have Fencepost's roles, so all programs run as {login}.")
        if settings.environment:
            _register_environment_name(conn, settings.environment, say)
    return revision


def _register_environment_name(conn: Connection[Any], name: str, say: _Say) -> None:
    names = environment.record_environment_if_accepted(conn, name)
    if name not in (names or ()):
        say(
            f"Note: {environment.explain_environment_mismatch(name, names)};"
            f" {environment.ENVIRONMENT_MISMATCH_ADVICE}"
        )
