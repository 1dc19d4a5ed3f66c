"""A worker's jobs in a fleet: reporting to the owner, fetching holds, ending interrupted moves."""

import logging
import threading
from contextlib import closing, suppress
from typing import Any, Final

import psycopg
from psycopg import Connection
from psycopg.errors import UndefinedTable

from fencepost.deliveries.holds import Hold
from fencepost.errors import DatabaseUnavailableError, FencepostError
from fencepost.store import fleet
from fencepost.store.connections import connect, translate_database_errors
from fencepost.store.fleet import edits, missed, moves
from fencepost.store.fleet.asking import ask_each_node, node_deadline
from fencepost.store.sending.holds import exchange_holds, list_holds, merge_holds, save_hold
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.loop import ReconnectingDbConnection

log = logging.getLogger(__name__)

CALLS_PER_HOLD_EXCHANGE: Final = 5
"""A worker compares holds with the owner at least this often, even with nothing to report."""
HOLD_FETCH_SECONDS: Final = 2.0
"""How long a new connection waits for the other nodes' holds before it is used to send."""
POLL_WITHOUT_FLEET_SECONDS: Final = 15.0
"""How often a database that is not in a fleet checks whether it has joined one."""
UNFINISHED_MOVE_POLL_SECONDS: Final = 5.0
"""How often to check for tenant moves that were interrupted."""


def fetch_holds(conn: Connection[Any], *, url: str, schema: str) -> None:
    """Store the holds and releases that this node missed, from the nodes that answer in time."""
    peers = [node for node in fleet.read_fleet(conn) if not node.is_here]
    if not peers:
        return
    standing = list_holds(conn)

    def ask(node: fleet.Node) -> list[Hold]:
        peer = connect(node.url(url), role="worker", schema=schema, name="fencepost worker holds")
        with peer, node_deadline(peer):
            return list_holds(peer, [hold.id for hold in standing])

    in_time, silent = ask_each_node(peers, ask, seconds=HOLD_FETCH_SECONDS)
    if silent:
        log.warning("holds.unknown nodes=%s", ",".join(silent))
    # One transaction, so that no worker sees a release without the hold that replaced it.
    with conn.transaction():
        for hold in merge_holds(in_time.values()):
            if hold not in standing:
                save_hold(conn, hold)


class SyncWithOwnerNodeStep:
    """Reports this node's changes to copied rows to the owner, and checks the copy for lag.

    It writes a mark on the owner, whose arrival here shows that the copy is current. If the copy
    lacks edits, the node embargoes the work that they affect. A subscription that arrived late gets
    the events that it missed. Holds and releases that either side lacks are exchanged.

    The connection to the owner is closed each time, or every worker of the fleet would hold one.
    """

    def __init__(self, db: ReconnectingDbConnection, *, url: str, schema: str) -> None:
        self._db = db
        self._url = url
        self._schema = schema
        self._is_owner_unreachable = False
        self._calls_until_exchange = 0

    def __call__(self) -> float:
        """Report once. If the owner is unreachable, the reports stay queued for a later call."""
        calls_left = self._calls_until_exchange - 1
        self._calls_until_exchange = 0  # if this call fails, the next one exchanges holds
        with self._db.borrow() as conn:
            nodes = fleet.read_fleet(conn)
            if not nodes:
                return POLL_WITHOUT_FLEET_SECONDS
            if nodes.connected_node.is_owner:
                return USUAL_PAUSE
            pause = 0.0 if missed.backfill_late_subscription(conn) else USUAL_PAUSE
            if calls_left > 0 and not fleet.is_report_to_owner_due(conn):
                self._calls_until_exchange = calls_left
                return pause
        url = nodes.owner.url(self._url)
        name = "fencepost worker reports"
        try:
            # Connecting can take seconds, in which other jobs need the local connection.
            owner = connect(url, role="worker", schema=self._schema, name=name)
        except DatabaseUnavailableError as error:
            self._note_owner_away(nodes.owner, error)
            return pause
        with closing(owner), self._db.borrow() as conn:
            try:
                with translate_database_errors(), node_deadline(owner):
                    report_count = fleet.report_row_changes_to_owner(conn, owner)
                    # The owner node is upgraded last, so it may lack a table that these read.
                    with suppress(UndefinedTable):
                        edits.embargo_missing_edits(conn, owner)
                        exchange_holds(conn, owner)
            except DatabaseUnavailableError as error:
                if not conn.broken:
                    self._note_owner_away(nodes.owner, error)
                return pause
        self._calls_until_exchange = CALLS_PER_HOLD_EXCHANGE
        if self._is_owner_unreachable:
            log.info("owner.back node=%s", nodes.owner.name)
            self._is_owner_unreachable = False
        return 0.0 if report_count == fleet.MAX_ROW_CHANGES_PER_REPORT else pause

    def _note_owner_away(self, owner: fleet.Node, error: Exception) -> None:
        if not self._is_owner_unreachable:
            log.warning("owner.away node=%s error=%r", owner.name, str(error))
        self._is_owner_unreachable = True


class RecoverTenantMovesStep:
    """Finishes or undoes the tenant moves whose command was interrupted.

    The worker's login needs the role ``fencepost_owner``. A move can take minutes, so it runs in
    its own thread. If this worker stops, another continues the move.
    """

    def __init__(
        self, db: ReconnectingDbConnection, *, url: str, schema: str, worker_id: str
    ) -> None:
        self._db = db
        self._url = url
        self._schema = schema
        self._worker_id = worker_id
        self._thread: threading.Thread | None = None
        self._interrupted_tenants: set[str] = set()
        self._last_error = ""

    def __call__(self) -> float:
        """Start a thread that resolves interrupted tenant moves, if any move is unfinished."""
        with self._db.borrow() as conn:
            if not fleet.read_fleet(conn):
                return POLL_WITHOUT_FLEET_SECONDS
            if not moves.has_unfinished_move(conn):
                self._interrupted_tenants = set()
                self._last_error = ""
            elif not (self._thread and self._thread.is_alive()):
                self._thread = threading.Thread(
                    target=self._run_recovery_thread, name="moves", daemon=True
                )
                self._thread.start()
        return USUAL_PAUSE

    def _run_recovery_thread(self) -> None:
        actor = f"worker {self._worker_id}"
        try:
            with closing(
                moves.TenantMover(self._url, in_schema=self._schema, actor=actor)
            ) as mover:
                self._resolve_interrupted_moves(mover)
        except (FencepostError, psycopg.Error) as error:
            self._log_error_once(error)

    def _resolve_interrupted_moves(self, mover: moves.TenantMover) -> None:
        """Finish or undo the tenant moves that were already interrupted at the previous check.

        The delay gives an operator time to resume a move.
        """
        previous_tenants = self._interrupted_tenants
        self._interrupted_tenants = {
            m.tenant
            for m in moves.list_unfinished_moves(mover.owner_connection)
            if not m.is_running
        }
        for tenant in sorted(previous_tenants & self._interrupted_tenants):
            try:
                for _ in mover.resolve_interrupted_move(tenant):
                    pass
            except (FencepostError, psycopg.Error) as error:
                self._log_error_once(error)
            else:
                log.warning("move.ended tenant=%r", tenant)

    def _log_error_once(self, error: Exception) -> None:
        reason = " ".join(str(error).split())
        if reason != self._last_error:
            self._last_error = reason
            log.warning("move.cannot_end error=%r", reason)
