"""Checks of a fleet's replication, and of the differences between its nodes."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any, Final

from psycopg import Connection

from fencepost.errors import KeyUnavailableError, SettingsError, UndecryptableError
from fencepost.operations.checks.findings import (
    DoctorFinding,
    errors_as_findings,
    ok,
    problem,
    warning,
)
from fencepost.settings import Settings
from fencepost.store.configuration.keys import DatabaseKeyStore
from fencepost.store.fleet import (
    REPLICATION_TIMEOUT_SECONDS,
    Fleet,
    Node,
    nodes,
    write_replication_mark,
)
from fencepost.store.fleet.moves import list_unfinished_moves
from fencepost.store.fleet.nodes import NodeConnections, NodeHealth, NodeProblemKind
from fencepost.store.installation import checks
from fencepost.store.publishing import compression, publish
from fencepost.store.schema import current_revision, head_revision
from fencepost.store.sending.workers import keyring_workers_can_decrypt
from fencepost.text import format_duration

_MAX_NODE_CLOCK_SKEW_SECONDS: Final = 1.0


def check_node_triggers_and_owner(
    conn: Connection[Any], node: Node, fleet: Fleet
) -> Iterator[DoctorFinding]:
    """Check a node's triggers. On the owner, also check tenant moves and the WAL limit."""
    if missing := nodes.list_missing_fleet_triggers(conn, node):
        node_to_rejoin = fleet.nodes[-1] if node.is_owner else node
        yield problem(
            "schema",
            f"triggers are missing or off, so it may accept what it must not: {', '.join(missing)}",
            _advice_to_rejoin_node(node_to_rejoin.name),
        )
    if node.is_owner and checks.has_no_wal_retention_limit(conn):
        yield warning(
            "replication",
            "max_slot_wal_keep_size is not set: a node that is away can fill this disk",
            "ALTER SYSTEM SET max_slot_wal_keep_size = '10GB' (what it can spare), and reload",
        )
    if node.is_owner:
        for move in list_unfinished_moves(conn):
            yield DoctorFinding("ok" if move.is_running else "problem", "tenants", move.summary)


def check_fleet(connections: NodeConnections, settings: Settings) -> Iterator[DoctorFinding]:
    """Check replication, and compare each node with the owner or else the first reachable node."""
    owner = connections.conns.get(connections.fleet.owner.name)
    mark = None if owner is None else write_replication_mark(owner)
    behind: Collection[str] = []
    if mark is not None:
        behind = connections.wait_for_replication(mark, seconds=REPLICATION_TIMEOUT_SECONDS)
    for health in connections.read_health_of_each_node()[1:]:
        for finding in _check_node_replication(health, is_behind=health.node.name in behind):
            yield replace(finding, node=health.node.name)
    usable = {name: conn for name, conn in connections.conns.items() if not conn.closed}
    for name, conn in usable.items():
        first, reference = next(iter(usable.items()))
        findings = _check_node_has_owners_keys(conn, reference, settings)
        if name != first:
            findings = chain(
                _compare_revision_limits_clock(conn, reference, first, is_owner=reference is owner),
                findings,
            )
        yield from (replace(finding, node=name) for finding in errors_as_findings(findings))


def _advice_to_rejoin_node(name: str) -> str:
    return f"run on the owner: fencepost node add {name} URL"


def _check_node_replication(health: NodeHealth, *, is_behind: bool) -> Iterator[DoctorFinding]:
    problems = health.problems
    fix = _advice_to_rejoin_node(health.node.name)
    if lost := problems.get(NodeProblemKind.SLOT_LOST):
        yield problem("replication", f"its {lost}, so it gets no changes", fix)
    elif health.status and health.slot is None:
        age = format_duration((health.status.mark_age or 0) * 1000)
        yield warning("replication", f"without the owner, its copies are {age} old")
    elif health.status and is_behind:
        message = f"a change has not reached it within {REPLICATION_TIMEOUT_SECONDS:g} s"
        yield problem("replication", message, f"read its server's log, or {fix}")
    elif health.status:
        yield ok("replication", "its copies are up to date")
    if retained := problems.get(NodeProblemKind.WAL_RETAINED):
        fix = f"bring it back, or give it up: fencepost node remove {health.node.name} --lost"
        yield warning("replication", f"it {retained}", fix)


def _compare_revision_limits_clock(
    conn: Connection[Any], other: Connection[Any], name: str, *, is_owner: bool
) -> Iterator[DoctorFinding]:
    """Compare a node's revision, publishing limits and clock with those of the node ``name``."""
    ours = current_revision(conn) or ""
    theirs = current_revision(other) or ""
    if ours != theirs:
        is_stalling = is_owner and ours < theirs
        risk = ": copies may stall" if is_stalling else ""
        yield DoctorFinding(
            "problem" if is_stalling else "warning",
            "schema",
            f"it is at {ours}, and node {name} at {theirs}{risk}",
            "fencepost migrate --all-nodes",
        )
    if publish.read_publish_settings(conn) != publish.read_publish_settings(other):
        yield warning(
            "publishing",
            f"its limits differ from those of node {name}, so they accept different events",
            "run: fencepost migrate --all-nodes, with the intended settings",
        )
    are_migrated = min(ours, theirs) >= head_revision()
    if are_migrated and bool(compression.read_choice(conn)) != bool(compression.read_choice(other)):
        yield warning(
            "compression",
            f"it is on for only one of this node and node {name}",
            "run: fencepost compression on (or off)",
        )
    before = checks.read_postgres_server_info(other).clock
    clock = checks.read_postgres_server_info(conn).clock
    after = checks.read_postgres_server_info(other).clock
    skew = max(before - clock, clock - after)
    if skew > _MAX_NODE_CLOCK_SKEW_SECONDS:
        yield warning(
            "clock",
            f"it differs from that of node {name} by {format_duration(skew * 1000)}; lists are"
            " merged by time, and a tenant that moves takes its due times along",
            "sync both with NTP",
        )


def _check_node_has_owners_keys(
    conn: Connection[Any], owner: Connection[Any], settings: Settings
) -> Iterator[DoctorFinding]:
    """Check that a node's workers have the keys with which the owner encrypts endpoints."""
    try:
        ring = settings.endpoint_keyring(DatabaseKeyStore(settings, "dashboard", is_read_only=True))
        sealing_id = keyring_workers_can_decrypt(owner, ring, "endpoints").sealing_key_id
    except SettingsError, KeyUnavailableError:  # check_encryption_keys has reported this error
        return
    needed = {sealing_id}
    for endpoint in checks.read_sealed_endpoint_urls(owner):
        with suppress(KeyUnavailableError, UndecryptableError):
            needed.add(ring.key_id_of_blob(endpoint.endpoint_sealed))
    workers = checks.read_worker_key_checksums(conn)
    for check in ring.key_check_values("endpoints"):
        key_id = check.split(":")[1]
        if key_id in needed and any(check not in checks for checks in workers):
            yield problem(
                "keys",
                f"its workers lack key {key_id}, which seals endpoints: their deliveries wait",
                "give the workers of every node the same FENCEPOST_ENDPOINT_KEYS",
            )
