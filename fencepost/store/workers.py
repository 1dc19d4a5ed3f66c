"""The workers as people look at them: who reports, what each holds, what was refused to it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from psycopg import Connection
from psycopg.rows import class_row

from fencepost.deliveries.models import SILENT_AFTER, FencedWrite, Worker
from fencepost.encryption.keyring import Keyring
from fencepost.encryption.kms import Purpose
from fencepost.store.queries import load

_SQL = load("workers.sql")

LATE_AFTER: Final = timedelta(seconds=15)
"""A beat comes every third of a lease, ten seconds by default, and may take a while."""
_MOST: Final = 500


def list_workers(conn: Connection[Any]) -> Sequence[Worker]:
    """List the workers, those that reported last first, stopped ones at the end."""
    with conn.cursor(row_factory=class_row(Worker)) as cur:
        return cur.execute(_SQL.list_workers, {"limit": _MOST}).fetchall()


def list_fenced(conn: Connection[Any], *, limit: int = 50) -> Sequence[FencedWrite]:
    """List the late writes that fencing refused, the latest first."""
    with conn.cursor(row_factory=class_row(FencedWrite)) as cur:
        return cur.execute(_SQL.list_fenced, {"limit": limit}).fetchall()


def health_of(worker: Worker, now: datetime) -> str:
    """Say ``alive``, ``late``, ``silent`` or ``stopped``; ``now`` is by the server's clock."""
    if worker.state == "stopped" and not worker.leases:
        return "stopped"
    if worker.beat_at is None or now - worker.beat_at > SILENT_AFTER:
        return "silent"
    return "late" if now - worker.beat_at > LATE_AFTER else "alive"


# The registry of workers: shown to people, needed by nothing.


@dataclass(frozen=True, slots=True)
class Beat:
    """What a worker says of itself at each beat.

    Attributes:
        state: running, draining or stopped.
        attempts_per_minute: over the last five minutes.
        p95_ms: of those requests, what 95 % did not exceed; None when there was none.
        trouble: why it claims nothing; None: it does.
        clock: what time it is on its machine, in seconds since the epoch.
        key_checks: check values of its keys, from ``Keyring.checks``; None: it may have any.
    """

    worker_id: str
    node: str
    version: str
    transport: str
    concurrency: int
    in_flight: int
    state: str
    attempts_per_minute: float
    p95_ms: float | None
    trouble: str | None
    clock: float
    key_checks: Sequence[str] | None = None


def beat(conn: Connection[Any], what: Beat) -> None:
    """Say that a worker is alive, or has stopped."""
    conn.execute(_SQL.beat, asdict(what))


def forget_workers(conn: Connection[Any], *, after: timedelta = timedelta(days=7)) -> None:
    """Drop the workers that have been silent for long."""
    conn.execute(_SQL.forget_workers, {"after": after})


# Compares keys with those of the workers, which must open what is sealed here.


def keyring_for_workers(conn: Connection[Any], keyring: Keyring, purpose: Purpose) -> Keyring:
    """Return the same keys, sealing with the first that workers have.

    Raises:
        KeyUnavailableError: the workers have none of them.
    """
    return keyring.for_workers(conn.execute(_SQL.read_worker_keys).fetchall(), purpose)
