"""How PostgreSQL is kept, and whether requests get out, for ``fencepost doctor``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, cast

from psycopg import Connection
from psycopg.rows import class_row

from fencepost.store.queries import load

_SQL = load("surroundings.sql")

MOST_DEAD: Final = 50_000
"""Dead rows of a table that are no matter, however few live."""
MOST_SWOLLEN: Final = 64 * 1024**2
"""Bytes of an index that are no matter, however little is in it."""
MOST_KEPT: Final = 1024**3
"""Bytes of WAL that a replication slot may keep for a standby that is restarted."""


@dataclass(frozen=True, slots=True)
class Crowded:
    """A table whose dead rows nobody clears away."""

    name: str
    dead: int
    live: int


@dataclass(frozen=True, slots=True)
class Swollen:
    """Something that takes more room than it needs, in bytes."""

    name: str
    bytes: int


@dataclass(frozen=True, slots=True)
class Replication:
    """Which server of several this is."""

    is_standby: bool
    waits_for: str
    """``synchronous_standby_names``: empty where commits wait for nobody."""
    standbys: int
    """How many are connected."""


@dataclass(frozen=True, slots=True)
class WayOut:
    """How far requests of the last hour came."""

    error: str | None
    """An ``ErrorClass``; None: they were answered."""
    deliveries: int
    subscription: str
    """One of theirs."""


def other_tables(conn: Connection[Any]) -> list[str]:
    """Return the names of up to three tables in our schema that are not ours."""
    return [name for (name,) in conn.execute(_SQL.other_tables)]


def crowded_tables(conn: Connection[Any]) -> list[Crowded]:
    """List tables with more dead rows than ``MOST_DEAD`` and half of the live ones."""
    with conn.cursor(row_factory=class_row(Crowded)) as cur:
        return cur.execute(_SQL.crowded_tables, {"most": MOST_DEAD}).fetchall()


def swollen_indexes(conn: Connection[Any]) -> list[Swollen]:
    """List indexes of five times the size that their entries need, and ``MOST_SWOLLEN``."""
    with conn.cursor(row_factory=class_row(Swollen)) as cur:
        return cur.execute(_SQL.swollen_indexes, {"most": MOST_SWOLLEN}).fetchall()


def read_replication(conn: Connection[Any]) -> Replication:
    """Say whether this is a standby, and whether commits wait for one."""
    with conn.cursor(row_factory=class_row(Replication)) as cur:
        return cast("Replication", cur.execute(_SQL.read_replication).fetchone())


def greedy_slots(conn: Connection[Any]) -> list[Swollen]:
    """List replication slots that nobody reads, and that keep more WAL than ``MOST_KEPT``."""
    with conn.cursor(row_factory=class_row(Swollen)) as cur:
        return cur.execute(_SQL.greedy_slots, {"most": MOST_KEPT}).fetchall()


def read_ways_out(conn: Connection[Any]) -> list[WayOut]:
    """Say what became of the last hour's requests on their way, the most frequent first."""
    with conn.cursor(row_factory=class_row(WayOut)) as cur:
        return cur.execute(_SQL.read_ways_out).fetchall()
