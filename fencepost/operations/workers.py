"""The workers of all nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple

from psycopg import Connection

from fencepost.errors import SettingsError
from fencepost.models import FencedWrite, Worker
from fencepost.operations.context import OperationContext
from fencepost.store.sending.workers import (
    find_settings_mismatches,
    heartbeat_status_of,
    list_fenced_writes,
    list_workers,
)

_MAX_FENCED_WRITES_LISTED: Final = 50


class WorkerWithHealth(NamedTuple):
    """A worker with its health and the node that it serves (None on a single database)."""

    row: Worker
    health: str
    node: str | None

    @property
    def is_running(self) -> bool:
        """Whether it still sends heartbeats."""
        return self.health in {"alive", "late"}

    @property
    def trouble(self) -> str | None:
        """Why it cannot deliver, although it is running."""
        return self.row.trouble if self.is_running else None


@dataclass(frozen=True, slots=True)
class WorkersOverview:
    """The workers (latest heartbeat first, stopped workers last), and the newest fenced writes."""

    rows: Sequence[WorkerWithHealth]
    fenced: Sequence[FencedWrite]
    unserved: Sequence[str | None]  # the nodes without a running worker


def read_workers(
    ctx: OperationContext, now: datetime, *, with_fenced: bool = True
) -> WorkersOverview:
    """Load the workers of all reachable nodes."""

    def read_node_workers(conn: Connection[Any]) -> WorkersOverview:
        name = ctx.current_node.name if ctx.current_node else None
        rows = [
            WorkerWithHealth(row, heartbeat_status_of(row, now), name) for row in list_workers(conn)
        ]
        is_served = any(each.is_running for each in rows)
        fenced = list_fenced_writes(conn, limit=_MAX_FENCED_WRITES_LISTED) if with_fenced else []
        unserved: list[str | None] = [] if is_served else [name]
        return WorkersOverview(rows, fenced, unserved)

    return _merge_worker_overviews(ctx.run_on_each_node(read_node_workers))


def _merge_worker_overviews(parts: Sequence[WorkersOverview]) -> WorkersOverview:
    if len(parts) == 1:
        return parts[0]
    rows = [each for part in parts for each in part.rows]
    fenced = [each for part in parts for each in part.fenced]
    return WorkersOverview(
        sorted(rows, key=_worker_sort_key),
        sorted(fenced, key=lambda each: each.noted_at, reverse=True)[:_MAX_FENCED_WRITES_LISTED],
        [name for part in parts for name in part.unserved],
    )


def _worker_sort_key(worker: WorkerWithHealth) -> tuple[bool, float, str]:
    row = worker.row
    beat = row.beat_at.timestamp() if row.beat_at else float("inf")
    return row.state == "stopped", -beat, row.worker_id


def require_workers_header_prefix(ctx: OperationContext) -> None:
    """Raise SettingsError if a worker has a custom header prefix but this shell does not."""
    conventions = ctx.settings.conventions
    if conventions.has_custom_header_prefix:
        return
    for worker, names in find_settings_mismatches(ctx.conn, conventions).items():
        if "FENCEPOST_HEADER_PREFIX" in names:
            raise SettingsError(
                f"worker {worker} has FENCEPOST_HEADER_PREFIX, but this command does not; give it"
                " the same settings, also those of the signature"
            )
