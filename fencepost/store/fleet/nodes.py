"""The health of a fleet's nodes, shared by commands, pages, metrics and alerts."""

import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, Final, Literal, cast

import psycopg
from psycopg import Connection

from fencepost.errors import DatabaseUnavailableError
from fencepost.store.fleet import Fleet, Node, wait_for_replication
from fencepost.store.fleet.asking import connect_to_nodes, node_deadline
from fencepost.store.fleet.membership import (
    EDIT_TRACKED_TABLES,
    REPLICATED_TABLES,
    replication_slot_name,
)
from fencepost.store.fleet.moves import list_unfinished_moves
from fencepost.store.installation.checks import MAX_RETAINED_WAL_BYTES, list_fleet_triggers
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_all, fetch_one
from fencepost.text import format_duration

_SQL: Final = load_named_statements("fleet/nodes.sql")
_TRIGGER_DDL_PATTERN: Final = re.compile(r"TRIGGER (\w+) (?:BEFORE|AFTER) .*? ON (\w+)")

REPLICATION_LAG_WARN_SECONDS: Final = 60
"""A node's copies are stale when no replication mark has come from the owner for this long."""
EMBARGO_WARN_SECONDS: Final = 5
"""A node's copies are also stale when it has embargoed work for a missing edit for this long."""


@dataclass(frozen=True, slots=True)
class SelfReportedNodeStatus:
    """The status that a node reports about itself."""

    revision: str
    workers: int
    tenants: int
    mark_age: float | None
    """The age in seconds of the node's latest replication mark. None on the owner."""
    reports: int
    moves: int
    embargo_age: float | None = None
    """For how many seconds the node has embargoed work because it lacks an edit."""
    stalled_moves: Sequence[str] = ()
    """On the owner, the tenants with an unfinished move that no process is running."""


@dataclass(frozen=True, slots=True)
class ReplicationSlot:
    """A node's replication slot on the owner."""

    state: Literal["active", "inactive", "lost", "missing"]
    wal_bytes: int
    spare_bytes: int | None = None
    """How much more WAL the slot may retain before it is invalidated. None without a limit."""

    @property
    def is_lost(self) -> bool:
        """Whether the node gets no changes until it joins again."""
        return self.state in {"lost", "missing"}


@dataclass(frozen=True, slots=True)
class TenantResidency:
    """A tenant that lives or has lived on a node."""

    tenant: str
    state: Literal["arriving", "here", "leaving", "gone"]

    @property
    def is_moving(self) -> bool:
        """Whether a move has begun and not finished."""
        return self.state in {"arriving", "leaving"}


class NodeProblemKind(StrEnum):
    """What can be wrong with a node, worst first."""

    AWAY = "away"
    SLOT_LOST = "slot_lost"
    STALE = "stale"
    MOVE_STALLED = "move_stalled"
    NO_WORKERS = "no_workers"
    WAL_RETAINED = "wal_held"


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """A node's health.

    ``status`` is None if the node is unreachable. ``slot`` is None if the owner is unreachable.
    """

    node: Node
    status: SelfReportedNodeStatus | None
    slot: ReplicationSlot | None = None

    @property
    def problems(self) -> dict[NodeProblemKind, str]:
        """The node's problems, worst first, each with a short description."""
        status, slot = self.status, self.slot
        problems = {} if status else {NodeProblemKind.AWAY: "away"}
        problems |= self._replication_problem()
        if status and (stalled := status.stalled_moves):
            more = f" and {len(stalled) - 1:,} more" if len(stalled) > 1 else ""
            problems[NodeProblemKind.MOVE_STALLED] = (
                f"the move of tenant {stalled[0]!r}{more} was interrupted"
            )
        if status and not status.workers:
            problems[NodeProblemKind.NO_WORKERS] = "no workers"
        max_wal_bytes = MAX_RETAINED_WAL_BYTES
        if slot and slot.spare_bytes:
            max_wal_bytes = min(max_wal_bytes, slot.spare_bytes)
        if slot and slot.wal_bytes > max_wal_bytes:
            problems[NodeProblemKind.WAL_RETAINED] = (
                f"holds {slot.wal_bytes / 1024**2:,.0f} MB of the owner's WAL"
            )
        return problems

    def _replication_problem(self) -> dict[NodeProblemKind, str]:
        status, slot = self.status, self.slot
        embargo_seconds = (status and status.embargo_age) or 0
        mark_age = (status and status.mark_age) or 0
        embargo_note = ""
        if embargo_seconds >= EMBARGO_WARN_SECONDS:
            embargo_note = (
                f", and webhooks have waited {format_duration(embargo_seconds * 1000)} for an edit"
            )
        if slot and slot.is_lost:
            return {NodeProblemKind.SLOT_LOST: f"replication slot is {slot.state}{embargo_note}"}
        # mark_age is the age of the newest replication mark: a number that the owner commits and
        # that replicates to the node. Only workers ask for new marks, so on a node without workers
        # an old mark does not mean that replication lags.
        is_idle = status and not status.workers and slot and slot.state == "active"
        if embargo_note or (mark_age >= REPLICATION_LAG_WARN_SECONDS and not is_idle):
            return {
                NodeProblemKind.STALE: (
                    f"copies are {format_duration(mark_age * 1000)} old{embargo_note}"
                )
            }
        return {}

    @property
    def problem_summary(self) -> str:
        """All problems in one line, or "ok"."""
        return "; ".join(self.problems.values()) or "ok"


def read_status(conn: Connection[Any]) -> SelfReportedNodeStatus:
    """Return the status of the connection's node."""
    status = cast(
        "SelfReportedNodeStatus",
        fetch_one(conn, SelfReportedNodeStatus, _SQL.read_status),
    )
    moves = list_unfinished_moves(conn) if status.mark_age is None else ()
    return replace(status, stalled_moves=[move.tenant for move in moves if not move.is_running])


def read_replication_slots(owner: Connection[Any], fleet: Fleet) -> dict[str, ReplicationSlot]:
    """Return the slot of every node but the owner, by node name."""
    slots = {node.name: replication_slot_name(node) for node in fleet if not node.is_owner}
    rows = fetch_all(
        owner, ReplicationSlot, _SQL.read_replication_slots, {"slots": list(slots.values())}
    )
    return dict(zip(slots, rows, strict=True))


def read_resident_tenants(conn: Connection[Any]) -> list[TenantResidency]:
    """Return a node's own record of the tenants that live or have lived on it."""
    return fetch_all(conn, TenantResidency, _SQL.read_resident_tenants)


def list_missing_fleet_triggers(conn: Connection[Any], node: Node) -> list[str]:
    """List the fleet triggers that are missing or disabled on a node, as ``table.trigger``."""
    membership_sql = load_named_statements("fleet/membership.sql")
    script = membership_sql.create_common_triggers
    if not node.is_owner:
        script += membership_sql.create_replica_triggers
    expected = {f"{table}.{name}" for name, table in _TRIGGER_DDL_PATTERN.findall(script)}
    if node.is_owner:
        expected |= {f"{table}.webhook_fleet_note" for table in EDIT_TRACKED_TABLES}
    else:
        expected |= {f"{table}.webhook_fleet_guard" for table in REPLICATED_TABLES}
    return sorted(expected.difference(list_fleet_triggers(conn)))


@dataclass(frozen=True, slots=True)
class NodeConnections:
    """Connections to the reachable nodes, and the errors of the others, by name in fleet order."""

    fleet: Fleet
    conns: Mapping[str, Connection[Any]]
    away: Mapping[str, str]

    def read_health_of_each_node(self) -> list[NodeHealth]:
        """Return every node's health. A node whose query fails counts as unreachable."""
        statuses = {}
        slots = {}
        for name, conn in self.conns.items():
            with suppress(psycopg.OperationalError), node_deadline(conn):
                statuses[name] = read_status(conn)
                if name == self.fleet.owner.name:
                    slots = read_replication_slots(conn, self.fleet)
        return [
            NodeHealth(node, statuses.get(node.name), slots.get(node.name)) for node in self.fleet
        ]

    def wait_for_replication(self, mark: int, *, seconds: float) -> list[str]:
        """Wait for every node to receive a replication mark. Return the nodes that did not."""
        deadline = time.monotonic() + seconds
        behind = {*self.away, *self.conns}
        for name, conn in self.conns.items():
            with suppress(psycopg.OperationalError), node_deadline(conn, plus=seconds):
                if wait_for_replication(conn, mark, seconds=deadline - time.monotonic()):
                    behind.remove(name)
        return sorted(behind)

    def require_all_reachable(self, why: str) -> None:
        """Raise DatabaseUnavailableError if a node is unreachable. ``why`` goes in the message."""
        if self.away:
            name, reason = next(iter(self.away.items()))
            raise DatabaseUnavailableError(f"node {name} is away, and {why}. {reason}")


@contextmanager
def open_node_connections(
    fleet: Fleet, here: Connection[Any], connect: Callable[[Node], Connection[Any]]
) -> Iterator[NodeConnections]:
    """Connect to the other nodes, all at the same time, and close those connections afterwards."""
    with ExitStack() as stack:
        yield NodeConnections(fleet, *connect_to_nodes(fleet, here, connect, stack))
