"""Makes an edit take effect on every node of a fleet before it is acknowledged.

1. Triggers on the owner record what each transaction edits, whichever program runs it.
2. The owner then commits a rising number, a *mark*. A node that has the mark has the edit too.
3. Any other node is told what it lacks, and puts an *embargo* on that work until the mark arrives.
4. The response names the nodes that could not be told, or where an embargo is not enough.

Workers repeat step 3 for their own node, which covers the edits that nobody waited for.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Any, Final

from psycopg import Connection

from fencepost.store.fleet import (
    REPLICATION_TIMEOUT_SECONDS,
    Fleet,
    Node,
    read_replication_mark,
    wait_for_replication,
    write_replication_mark,
)
from fencepost.store.fleet.asking import ask_each_node, node_deadline
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column, fetch_value

log = logging.getLogger(__name__)

_SQL: Final = load_named_statements("fleet/edits.sql")
_WAIT_BEFORE_EMBARGO_SECONDS: Final = 0.1
"""How long to wait for an edit to replicate before the node is told to embargo its work."""

type NodeConnector = Callable[[Node], AbstractContextManager[Connection[Any]]]
"""Yields a connection to a node, not bound to a tenant. Raises if the node is unreachable."""


class EditKind(StrEnum):
    """What an edit changes. The comments say what a node does until the edit reaches it."""

    # An edit of which events a subscription gets. A lagging node keeps the tenant's events in the
    # outbox.
    EVENTS = "events"
    # Any edit of a subscription. A lagging node embargoes the subscription's deliveries.
    SUBSCRIPTION = "subscription"
    # An edit of a tenant's pause or limits. A lagging node embargoes the tenant's deliveries.
    TENANT = "tenant"
    # The removal of a tenant. A lagging node refuses the tenant's events.
    REMOVAL = "removal"
    # An edit of an API token. A lagging node leaves it to the owner to authenticate that token.
    TOKEN = "token"  # noqa: S105 - a token: only the owner accepts it
    # An edit of a user's or tenant's sessions. A lagging node leaves it to the owner to
    # authenticate them.
    LOGIN = "login"
    # A new token, user or session. A lagging node embargoes nothing, since the owner authenticates
    # it.
    GRANT = "grant"
    # Any other edit, such as an event schema or a new tenant. A lagging node carries on as before.
    OTHER = "other"


@dataclass(frozen=True, slots=True)
class EditPropagationResult:
    """The nodes that lack an edit (``behind``), and those of them where it has no effect yet."""

    behind: Sequence[str] = ()
    not_in_force: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _LaggingNodeState:
    """A lagging node's latest replication mark, and the kinds of edit it ignores while it lags."""

    mark: int = 0
    ignores: Collection[EditKind] = frozenset(EditKind) - {EditKind.GRANT}


def list_ids_edited_in_transaction(conn: Connection[Any]) -> list[str]:
    """Return the ids of what this transaction edited. Call it before writing a replication mark."""
    return fetch_column(conn, _SQL.list_ids_edited_in_transaction)


def replicate_or_embargo(
    fleet: Fleet, borrow: NodeConnector, subjects: Sequence[str]
) -> EditPropagationResult:
    """Make nodes that lack a committed edit embargo its work, and wait briefly for replication.

    The result covers the edits of ``subjects`` or, if that is empty, all edits that a node lacks.
    Never raises.
    """

    @contextmanager
    def connect(node: Node) -> Iterator[Connection[Any]]:
        with borrow(node) as conn, node_deadline(conn, plus=REPLICATION_TIMEOUT_SECONDS):
            yield conn

    other_nodes = fleet.nodes[1:]
    if not other_nodes:
        return EditPropagationResult()
    try:
        with connect(fleet.owner) as owner:
            mark = write_replication_mark(owner) or 0
            owner.commit()
    except Exception as error:  # noqa: BLE001 - the edit is committed, so it must not fail now
        log.warning("copies.not_marked error=%r", " ".join(str(error).split()))
        names = [node.name for node in other_nodes]
        return EditPropagationResult(names, names)
    tell = partial(
        _tell_node_of_missing_edits,
        connect,
        fleet.owner,
        mark=mark,
        seconds=REPLICATION_TIMEOUT_SECONDS,
    )
    answers, _ = ask_each_node(other_nodes, tell)
    lags = {name: lag for name, lag in answers.items() if lag}
    not_in_force = [
        name
        for name, lag in lags.items()
        if _has_unenforced_edits(connect, fleet.owner, name, lag, subjects)
    ]
    return EditPropagationResult(list(lags), not_in_force)


def _tell_node_of_missing_edits(
    connect: NodeConnector, owner: Node, node: Node, *, mark: int, seconds: float
) -> _LaggingNodeState | None:
    """Tell a node which edits it lacks. Return its lag, or None once it has durably caught up.

    This never borrows two connections at once.
    """
    try:
        with connect(node) as conn:
            if _is_durably_replicated(conn, mark, min(seconds, _WAIT_BEFORE_EMBARGO_SECONDS)):
                return None
            node_mark = read_replication_mark(conn)
        with connect(owner) as conn:
            missing_edits = _read_edits_after_mark(conn, node_mark)
        with connect(node) as conn:
            _record_missing_edits(conn, missing_edits)
            if _is_durably_replicated(conn, mark, seconds):
                return None
    except Exception as error:  # noqa: BLE001 - the edit is committed, so it must not fail now
        log.info("copies.not_told node=%s error=%r", node.name, " ".join(str(error).split()))
        return _LaggingNodeState()
    return _LaggingNodeState(node_mark, {EditKind.OTHER})


def _is_durably_replicated(conn: Connection[Any], mark: int, seconds: float) -> bool:
    if is_replicated := wait_for_replication(conn, mark, seconds=seconds):
        _record_missing_edits(conn, None)
    return is_replicated


def _has_unenforced_edits(
    connect: NodeConnector, owner: Node, node: str, lag: _LaggingNodeState, subjects: Sequence[str]
) -> bool:
    params = {"after": lag.mark, "subjects": list(subjects) or None, "node": node}
    try:
        with connect(owner) as conn:
            return any(
                kind in lag.ignores
                for kind in fetch_column(conn, _SQL.list_missing_edit_kinds, params)
            )
    except Exception:  # noqa: BLE001 - the edit is committed, so it must not fail now
        return True


def embargo_missing_edits(conn: Connection[Any], owner: Connection[Any]) -> None:
    """Ask the owner which edits this node lacks, and embargo the work that they affect."""
    if missing_edits := _read_edits_after_mark(owner, read_replication_mark(conn)):
        _record_missing_edits(conn, missing_edits)


def _read_edits_after_mark(owner: Connection[Any], mark: int) -> str | None:
    return fetch_value(owner, _SQL.read_edits_after_mark, {"after": mark})


def _record_missing_edits(conn: Connection[Any], edits: str | None) -> None:
    conn.execute(_SQL.record_missing_edits, {"edits": edits})
    conn.commit()


def lacks_token_or_session_edit(conn: Connection[Any], *subjects: str) -> bool:
    """Return whether this node lacks an edit of a token, or of a user's or tenant's sessions."""
    return bool(fetch_value(conn, _SQL.lacks_token_or_session_edit, {"subjects": list(subjects)}))


def are_events_embargoed(conn: Connection[Any], tenant: str | None) -> bool:
    """Return whether a tenant's events wait until a subscription edit reaches this node."""
    return bool(fetch_value(conn, _SQL.are_events_embargoed, {"tenant": tenant or ""}))
