"""Finds the readers of an outbox table, and stores since when a source has been one."""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import Connection

from fencepost.errors import ConflictError
from fencepost.relay.readers import SENIORITY_SECONDS, Badge, parse_badge
from fencepost.relay.sources import SourceSettings
from fencepost.store.connections import is_through_pooler
from fencepost.store.queries import load_named_statements
from fencepost.store.relay.outbox import SourceOutboxTable
from fencepost.store.relay.sources import SourceLease, SourceLeaseLostError
from fencepost.store.relay.visits import visit_sources

_SQL: Final = load_named_statements("relay/readers.sql")
_LINGERING_LOOKS: Final = 50  # half a second, in which an idle relay polls twice
_CHECK_SECONDS: Final = 5.0
_TAKEN: Final = (
    "its table already has a reader: another source, another installation, or one that this"
    " database was copied from or to"
)


class Sighting(NamedTuple):
    """A table's OID, its server's run and time, its statistics, and its readers' badges."""

    table: int
    run: str
    now: int
    deleted: int
    updated: int
    badges: Sequence[Badge]


def look(outbox: SourceOutboxTable, *, lingers: bool) -> Sighting:
    """Look for the table's readers.

    Clients of one pool take turns on a server connection, where each sees only its own badge.
    Lingering on that connection makes the others use another.
    """
    try:
        names = outbox.run_statement(
            _SQL.list_relay_application_names, looks=_LINGERING_LOOKS if lingers else 1
        )
    except psycopg.errors.InsufficientPrivilege:  # a hardened server, where statistics must do
        names = []
    ((table, run, now, deleted, updated),) = outbox.run_statement(
        _SQL.read_table_identity_and_statistics
    )
    badges = [
        badge
        for badge in (parse_badge(name) for (name,) in names)
        if badge and badge.table == table and badge.alive_at <= now and badge.seconds_left(now) > 0
    ]
    return Sighting(table, run, now, deleted, updated, badges)


def read_pool_busy_since(outbox: SourceOutboxTable) -> float:
    """Return when the oldest transaction in our pool began, on the source's clock."""
    with suppress(psycopg.errors.InsufficientPrivilege):
        ((since,),) = outbox.run_statement(_SQL.read_pool_busy_since)
        return since or math.inf
    return math.inf


def wear(outbox: SourceOutboxTable, badge: Badge) -> None:
    """Show a badge on this connection."""
    outbox.run_statement(_SQL.set_application_name, name=str(badge))


def show_badge_in_pool(outbox: SourceOutboxTable) -> None:
    """Keep a pooled connection until the pool's other readers have looked."""
    outbox.run_statement(_SQL.hold_pooled_connection)


def refuse_second_readers(
    conn: Connection[Any], specs: Sequence[SourceSettings], *, replaced: Collection[str]
) -> None:
    """Raise ConflictError if a table is seen to have a reader other than the replaced sources.

    A source that does not answer in time is left to its relay.
    """
    if not specs:
        return
    rows = conn.execute(_SQL.list_reader_ids, {"names": list(replaced)})
    ours = {reader for (reader,) in rows}
    results = visit_sources(
        specs, lambda _, outbox: _has_other_reader(outbox, ours), seconds=_CHECK_SECONDS
    )
    if taken := [name for name, has_reader in results.items() if has_reader is True]:
        raise ConflictError(f"Source {min(taken)}: {_TAKEN}. Nothing was saved.")


def _has_other_reader(outbox: SourceOutboxTable, ours: Collection[int]) -> bool:
    """Watch any other badge until it is renewed or gone."""
    first = seen = look(outbox, lingers=is_through_pooler(outbox.conn))
    while others := [badge for badge in seen.badges if badge.reader not in ours]:
        if any(badge.alive_at > first.now for badge in others):
            return True
        seen = look(outbox, lingers=True)
    return False


def read_standing(conn: Connection[Any], lease: SourceLease, table: int) -> tuple[int, int | None]:
    """Return a badge's ``reader``, and its stored ``since``. Raises SourceLeaseLostError."""
    params = lease.fencing_sql_params | {"table": table, "lapse": SENIORITY_SECONDS}
    row = conn.execute(_SQL.read_reader_seniority, params).fetchone()
    if row is None:
        raise SourceLeaseLostError
    return row[0], row[1]


def store_standing(conn: Connection[Any], lease: SourceLease, badge: Badge) -> None:
    """Pass a badge's seniority on to the lease's later holders."""
    conn.execute(_SQL.store_reader_seniority, lease.fencing_sql_params | badge._asdict())


def give_way(conn: Connection[Any], lease: SourceLease) -> None:
    """Pause a source, and say why. If it kept trying, it would get in during the other's deploy."""
    problem = f"it was paused because {_TAKEN}"
    conn.execute(
        _SQL.pause_source_as_second_reader, lease.fencing_sql_params | {"problem": problem}
    )
