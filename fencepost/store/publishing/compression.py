"""The choice to compress payloads, and keeping out the programs that cannot read them."""

from __future__ import annotations

from typing import Any, Final

from psycopg import Connection

from fencepost.errors import ConflictError
from fencepost.store.lists import fetch_column, fetch_value
from fencepost.store.queries import load_named_statements

_SQL: Final = load_named_statements("publishing/compression.sql")

REVISION: Final = "0120"
"""Programs read compressed payloads from this revision on."""


def read_choice(conn: Connection[Any]) -> bool | None:
    """Return whether to compress, or None if nobody has chosen since an upgrade."""
    return fetch_value(conn, _SQL.read_compression_choice)


def save_choice(conn: Connection[Any], *, compress: bool | None) -> None:
    """Store the choice, as the owner role. Turning it off does not admit old programs again."""
    if compress:
        shut_out_old_programs(conn)
    conn.execute(_SQL.save_compression_choice, {"compress": compress})


def check_no_old_workers(*nodes: Connection[Any]) -> None:
    """Raise ConflictError if a running worker cannot read compressed payloads."""
    workers = [
        worker
        for conn in nodes
        for worker in fetch_column(conn, _SQL.list_old_workers, {"revision": REVISION})
    ]
    if workers:
        raise ConflictError(
            f"these workers cannot read compressed payloads: {', '.join(workers)}. Upgrade or stop"
            " them first. One that was killed counts for a minute."
        )


def shut_out_old_programs(conn: Connection[Any]) -> None:
    """Keep old workers from starting or claiming, and make old dashboards report not ready."""
    conn.execute(_SQL.shut_out_old_programs, {"revision": REVISION})


def admits_old_programs(conn: Connection[Any]) -> bool:
    """Return whether programs that cannot read compressed payloads may run."""
    return str(fetch_value(conn, _SQL.read_oldest_served_revision)) < REVISION


def copy_choice(owner: Connection[Any], node: Connection[Any]) -> None:
    """Make a joining node compress, and admit old programs, exactly if its fleet does."""
    if admits_old_programs(owner):
        serves_from = fetch_value(owner, _SQL.read_oldest_served_revision)
        node.execute(_SQL.admit_old_programs, {"serves_from": serves_from, "revision": REVISION})
    else:
        shut_out_old_programs(node)  # even if it is off, a move can bring compressed payloads
    save_choice(node, compress=read_choice(owner))
