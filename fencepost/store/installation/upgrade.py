"""Runs the revisions of ``migrations/versions`` that a database lacks.

Alembic and SQLAlchemy take 30 MB, so only an upgrade imports this module.
"""

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any, Final

from alembic import command
from alembic.config import Config
from psycopg import Connection
from sqlalchemy import create_engine, pool
from sqlalchemy.exc import DBAPIError

from fencepost.resources import resource_path
from fencepost.store.connections import configure_migration_session, connect_without_role, take_role
from fencepost.store.installation import ddl, grants, objects, without_roles
from fencepost.store.installation.migration_lock import set_search_path
from fencepost.store.schema_version import head_revision

_GRANTS_TOML_SINCE_REVISION: Final = "0089"
"""The first revision whose grants come from ``grants.toml``. Earlier ones have GRANT statements."""


def run_pending_revisions(
    url: str, schema: str, patience: timedelta, in_use: Collection[objects.SchemaObject]
) -> None:
    """Run the pending revisions as the owner role, so that this role owns every object.

    Running programs keep their rights on the objects ``in_use`` until the last revision.
    """
    granted: dict[objects.SchemaObject, Sequence[str]] = {}  # with the columns that each had then
    addresses_in_use = {each.address for each in in_use}  # a view may stand in for a table

    def open_connection() -> Connection[Any]:
        conn = connect_without_role(url)
        configure_migration_session(conn)
        take_role(conn, "owner", schema)
        set_search_path(conn, schema)
        conn.autocommit = False
        return conn

    def finish_revision(heads: set[str], **_: object) -> None:
        """Apply grants in each revision's transaction, so PUBLIC can never run a new function."""
        revision = max(heads)
        if revision >= _GRANTS_TOML_SINCE_REVISION:
            installed = objects.list_installed_objects(driver_conn, schema, revision)
            if revision == head_revision():
                grants.restore_grants(driver_conn, installed)
            else:
                changed = [each for each in installed if granted.get(each) != each.columns]
                spared = [each for each in changed if each.address in addresses_in_use]
                grants.restore_grants(driver_conn, changed, spared=spared)
                granted.update((each, each.columns) for each in changed)
            without_roles.hide_tables(driver_conn, schema, installed)

    def try_upgrade() -> None:
        granted.clear()
        try:
            command.upgrade(config, "head")
            connection.commit()
        except DBAPIError as error:
            raise (error.orig or error) from None
        finally:
            connection.rollback()

    engine = create_engine(
        "postgresql+psycopg://", creator=open_connection, poolclass=pool.NullPool
    )
    with engine.connect() as connection:
        driver_conn: Any = connection.connection.driver_connection
        config = Config()
        config.set_main_option(
            "script_location", str(resource_path("migrations")).replace("%", "%%")
        )
        config.attributes.update(
            connection=connection, schema=schema, patience=patience, after_revision=finish_revision
        )
        ddl.retry_on_lock_timeout(driver_conn, try_upgrade, patience)
