"""``fencepost migrate``: create or upgrade the schema."""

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
    """Create or upgrade the database schema.

    Creates missing roles, tables and functions, and stores FENCEPOST_REQUIRE_SEALED and
    FENCEPOST_MAX_PAYLOAD_BYTES in the database. Safe to rerun. Workers and dashboards of the
    previous release keep working during the upgrade.

    The database user must own the database, and may need CREATEROLE the first time.
    """
    with database(Settings.load()) as settings:
        revision = prepare(settings)
    click.echo(f"The schema {settings.schema} is at {revision}.")


def prepare(settings: Settings) -> str:
    """Migrate, store the publishing limits, and return the schema revision."""
    if settings.database_url is None:
        raise ValueError("migrating needs a database URL")
    revision = migrate(settings.database_url, settings.schema)
    with open_connection(settings, "owner") as conn, conn.transaction():
        publishing.configure(
            conn,
            require_sealed=settings.require_sealed,
            max_payload_bytes=settings.max_payload_bytes,
        )
    return revision
