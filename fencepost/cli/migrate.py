"""``fencepost migrate``."""

from __future__ import annotations

import click

from fencepost.cli.root import Command
from fencepost.cli.session import open_connection
from fencepost.local.postgres import database
from fencepost.settings import Settings
from fencepost.store import publishing
from fencepost.store.schema import migrate


@click.command(
    "migrate",
    cls=Command,
    examples=(
        "fencepost migrate",
        "FENCEPOST_DATABASE_URL=postgresql://owner@db/app fencepost migrate",
    ),
)
def migrate_command() -> None:
    """Bring the database to this version's schema.

    Makes roles, tables and functions where they are missing, and tells the database
    FENCEPOST_REQUIRE_SEALED and FENCEPOST_MAX_PAYLOAD_BYTES; running it again is harmless. The
    login must own the database and may need CREATEROLE, once. Workers and dashboards of the
    release before go on working meanwhile.
    """
    with database(Settings.load()) as settings:
        revision = prepare(settings)
    click.echo(f"The schema {settings.schema} is at {revision}.")


# How a command brings the database to what this version and these settings need.


def prepare(settings: Settings) -> str:
    """Migrate, and tell the producers' doors their limits; give the revision.

    Args:
        settings: of a database that answers.
    """
    if settings.database_url is None:
        raise ValueError("a database that answers has a URL")
    revision = migrate(settings.database_url, settings.schema)
    with open_connection(settings, "owner") as conn, conn.transaction():
        publishing.configure(
            conn,
            require_sealed=settings.require_sealed,
            max_payload_bytes=settings.max_payload_bytes,
        )
    return revision
