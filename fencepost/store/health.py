"""What the database says about its own health, for ``fencepost doctor``."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final, cast
from uuid import UUID

from psycopg import Connection
from psycopg.rows import class_row, scalar_row

from fencepost.deliveries.models import SILENT_AFTER
from fencepost.store.queries import load

_SQL = load("health.sql")


@dataclass(frozen=True, slots=True)
class Server:
    """The server and the settings that its durability stands on."""

    version: int
    clock: float
    """Seconds since the epoch."""
    synchronous_commit: str
    fsync: str
    autovacuum: str


@dataclass(frozen=True, slots=True)
class WorkerSign:
    """When a worker that has not said goodbye was heard last."""

    worker_id: str
    version: str
    silent_seconds: float
    clock_ahead: float | None
    """Seconds by which its clock was ahead of the database's; None: it is of an older release."""


@dataclass(frozen=True, slots=True)
class SealedUrl:
    """A subscription's URL as it is stored."""

    id: UUID
    name: str
    endpoint_sealed: bytes = field(repr=False)


def read_server(conn: Connection[Any]) -> Server:
    """Ask the server who it is, and what time it has."""
    with conn.cursor(row_factory=class_row(Server)) as cur:
        return cast("Server", cur.execute(_SQL.read_server).fetchone())


def sleeping_guards(conn: Connection[Any]) -> list[str]:
    """List the triggers of deliveries and trail that somebody has switched off or weakened."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cur.execute(_SQL.sleeping_guards).fetchall()


def has_partition_of_tomorrow(conn: Connection[Any]) -> bool:
    """Say whether the trail has a place for tomorrow's deliveries."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.has_partition_of_tomorrow).fetchone())


def read_workers(conn: Connection[Any]) -> list[WorkerSign]:
    """List the workers that have not said goodbye, the last heard first."""
    with conn.cursor(row_factory=class_row(WorkerSign)) as cur:
        return cur.execute(_SQL.read_workers).fetchall()


def is_worker_alive(conn: Connection[Any]) -> bool:
    """Say whether any worker has given a sign lately."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.is_worker_alive, {"silence": SILENT_AFTER}).fetchone())


def oldest_in_outbox(conn: Connection[Any]) -> float | None:
    """Give the seconds that the oldest event has waited for its fan-out; None: none waits."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("float | None", cur.execute(_SQL.oldest_in_outbox).fetchone())


def sees_transactions(conn: Connection[Any]) -> bool:
    """Say whether this role is shown when others' transactions began."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.sees_transactions).fetchone())


def oldest_transaction(conn: Connection[Any]) -> float:
    """Give the seconds since the oldest transaction of this database began.

    Without ``sees_transactions``, of the prepared ones alone.
    """
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("float", cur.execute(_SQL.oldest_transaction).fetchone())


def oldest_expired_lease(conn: Connection[Any]) -> float | None:
    """Give the seconds since the first lease ran out that nobody took back; None: no such."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("float | None", cur.execute(_SQL.oldest_expired_lease).fetchone())


def read_sealed_endpoints(conn: Connection[Any], *, most: int = 1000) -> list[SealedUrl]:
    """Read the sealed URLs of subscriptions that were not removed."""
    with conn.cursor(row_factory=class_row(SealedUrl), binary=True) as cur:
        return cur.execute(_SQL.read_sealed_endpoints, {"most": most}).fetchall()


def waiting_key_ids(conn: Connection[Any], *, most: int = 1000) -> list[str]:
    """List the keys that some waiting deliveries' payloads are sealed with."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cur.execute(_SQL.waiting_key_ids, {"most": most}).fetchall()


# How PostgreSQL is kept, and whether requests get out, for ``fencepost doctor``.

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


# How far a standby has come.


def read_position(primary: Connection[Any]) -> str:
    """Give the place in the primary's WAL behind everything that is committed by now."""
    with primary.cursor(row_factory=scalar_row) as cur:
        return cast("str", cur.execute(_SQL.read_position).fetchone())


def has_reached(standby: Connection[Any], position: str) -> bool:
    """Say whether a standby shows everything before a position; never of one that was promoted."""
    with standby.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.has_reached, {"position": position}).fetchone())
