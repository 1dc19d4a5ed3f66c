"""Finds the readers of an outbox table, and stores since when a source has been one."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import Connection

from fencepost.relay.readers import Badge, parse_badge
from fencepost.store.connections import connect_to_source, is_through_pooler
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import SourceError, SourceOutboxTable, to_source_error
from fencepost.store.relay.sources import SourceLease, SourceLeaseLostError

_SQL: Final = load_named_statements("relay/readers.sql")
_LINGERING_LOOKS: Final = 50  # half a second, in which an idle relay polls twice
_TAKEN: Final = (
    "its table already has a reader: another source, another installation, or one that this"
    " database was copied from or to"
)


class Sighting(NamedTuple):
    """A table's OID, its server's time, its count of changed rows, and its readers' badges."""

    table: int
    now: int
    changes: int
    badges: Sequence[Badge]


def look(outbox: SourceOutboxTable, *, lingers: bool) -> Sighting:
    """Look for the table's readers.

    Clients of one pool take turns on a server connection, where each sees only its own badge.
    Lingering on that connection makes the others use another.
    """
    try:
        names = outbox.run_statement(_SQL.list_names, looks=_LINGERING_LOOKS if lingers else 1)
    except psycopg.errors.InsufficientPrivilege:  # a hardened server, where statistics must do
        names = []
    ((table, now, changes),) = outbox.run_statement(_SQL.read_table)
    badges = [
        badge
        for badge in (parse_badge(name) for (name,) in names)
        if badge and badge.table == table and badge.alive_at <= now and badge.seconds_left(now) > 0
    ]
    return Sighting(table, now, changes, badges)


def wear(outbox: SourceOutboxTable, badge: Badge) -> None:
    """Show a badge on this connection."""
    outbox.run_statement(_SQL.wear, name=str(badge))


def check_no_other_reader(url: str, schema: str, *, ours: Collection[int]) -> None:
    """Raise SourceError if the table has another reader. Waits until its badge renews or lapses."""
    try:
        with connect_to_source(url) as conn:
            outbox = SourceOutboxTable(conn, schema, clock=time.monotonic)
            first = seen = look(outbox, lingers=is_through_pooler(conn))
            while others := [badge for badge in seen.badges if badge.reader not in ours]:
                if any(badge.alive_at > first.now for badge in others):
                    raise SourceError(_TAKEN)
                seen = look(outbox, lingers=True)
    except psycopg.Error as error:
        raise to_source_error(error) from None


def list_readers(conn: Connection[Any], names: Collection[str]) -> set[int]:
    """Return what stands for these sources on badges."""
    rows = conn.execute(_SQL.list_readers.format(reader=_SQL.reader), {"names": list(names)})
    return {reader for (reader,) in rows}


def read_standing(conn: Connection[Any], lease: SourceLease, table: int) -> tuple[int, int | None]:
    """Return a badge's ``reader``, and its stored ``since``. Raises SourceLeaseLostError."""
    statement = _SQL.read_standing.format(reader=_SQL.reader)
    row = conn.execute(statement, lease.fencing_sql_params | {"table": table}).fetchone()
    if row is None:
        raise SourceLeaseLostError
    return row[0], row[1]


def store_standing(conn: Connection[Any], lease: SourceLease, badge: Badge) -> None:
    """Pass a badge's seniority on to the lease's later holders."""
    conn.execute(_SQL.store_standing, lease.fencing_sql_params | badge._asdict())


def give_way(conn: Connection[Any], lease: SourceLease) -> None:
    """Pause a source, and say why. If it kept trying, it would get in during the other's deploy."""
    problem = f"it was paused because {_TAKEN}"
    conn.execute(_SQL.give_way, lease.fencing_sql_params | {"problem": problem})
