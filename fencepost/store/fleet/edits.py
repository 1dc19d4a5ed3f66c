"""Puts an edit in force on every node of a fleet before it is acknowledged.

1. Triggers on the owner note what each transaction edits, whichever program it belongs to.
2. A mark follows the edit. A node whose copies have the mark has the edit too.
3. Any other node is told which edits it lacks, and holds what they concern until the mark arrives.
4. The answer names a node that cannot be told, or where holding is not enough.

Workers repeat step 3 for their own node, which covers the edits that nobody waited for.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Any, Final, TypeAlias

from psycopg import Connection

from fencepost.store.fleet import Fleet, Node, read_mark, wait_for_mark
from fencepost.store.lists import fetch_column, fetch_value
from fencepost.store.queries import load

log = logging.getLogger(__name__)

_SQL: Final = load("fleet/edits.sql")
_USUAL_SECONDS: Final = 0.1
"""How long a node may take to get an edit before it is told to hold."""

Lend: TypeAlias = Callable[[Node], AbstractContextManager[Connection[Any]]]
"""Yields a connection to a node that is bound to no tenant, or raises if the node is away."""


class Kind(StrEnum):
    """What an edit changes, and so what a node does until it has the edit."""

    EVENTS = "events"  # which events a subscription gets: those of its tenant stay in the outbox
    SUBSCRIPTION = "subscription"  # anything about a subscription: its deliveries wait
    TENANT = "tenant"  # a tenant's pause or limits: its deliveries wait
    REMOVAL = "removal"  # the tenant's events are refused
    TOKEN = "token"  # noqa: S105 - only the owner accepts the token
    LOGIN = "login"  # only the owner accepts the sessions of that user or tenant
    GRANT = "grant"  # a new token, user or login: nothing, since the owner accepts it
    OTHER = "other"  # such as a schema or a new tenant: the node works without it


@dataclass(frozen=True, slots=True)
class Outcome:
    """The nodes that lack an edit, and those among them where it is therefore not in force."""

    behind: Sequence[str] = ()
    not_in_force: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _Lag:
    """How far the copies of a node are, and the kinds of edit that it cannot make up for."""

    mark: int = 0
    ignores: Collection[Kind] = frozenset(Kind) - {Kind.GRANT}


def list_own(conn: Connection[Any]) -> list[str]:
    """Return the subjects that this transaction has edited. Call it before ``mark_copies``."""
    return fetch_column(conn, _SQL.list_own)


def put_in_force(
    fleet: Fleet, lend: Lend, *, mark: int, subjects: Sequence[str], seconds: float
) -> Outcome:
    """Have each node hold what it lacks, and wait ``seconds`` for the mark. This never fails.

    The outcome is about the edits of ``subjects``, or without any about all that a node lacks.
    """
    others = fleet.nodes[1:]
    tell = partial(_tell, lend, fleet.owner, mark=mark, seconds=seconds)
    with ThreadPoolExecutor(max(1, len(others))) as pool:
        lags = {node: lag for node, lag in zip(others, pool.map(tell, others), strict=True) if lag}
    return Outcome(
        [node.name for node in lags],
        [node.name for node in lags if _ignores(lend, fleet.owner, node, lags[node], subjects)],
    )


def _tell(lend: Lend, owner: Node, node: Node, *, mark: int, seconds: float) -> _Lag | None:
    """Return None once a node has the mark durably. It never borrows two connections at once."""
    try:
        with lend(node) as conn:
            if _has_durably(conn, mark, min(seconds, _USUAL_SECONDS)):
                return None
            has = read_mark(conn)
        with lend(owner) as conn:
            lacking = _read_after(conn, has)
        with lend(node) as conn:
            _take(conn, lacking)
            if _has_durably(conn, mark, seconds):
                return None
    except Exception as error:  # noqa: BLE001 - the edit is committed, and must be answered
        log.info("copies.not_told node=%s error=%r", node.name, " ".join(str(error).split()))
        return _Lag()
    return _Lag(has, {Kind.OTHER})


def _has_durably(conn: Connection[Any], mark: int, seconds: float) -> bool:
    if has_it := wait_for_mark(conn, mark, seconds=seconds):
        _take(conn, None)
    return has_it


def _ignores(lend: Lend, owner: Node, node: Node, lag: _Lag, subjects: Sequence[str]) -> bool:
    params = {"after": lag.mark, "subjects": list(subjects) or None, "node": node.name}
    try:
        with lend(owner) as conn:
            return any(kind in lag.ignores for kind in fetch_column(conn, _SQL.list_kinds, params))
    except Exception:  # noqa: BLE001 - as above
        return True


def hold_lacking(conn: Connection[Any], owner: Connection[Any]) -> None:
    """Ask the owner which marked edits this node lacks, and hold what they concern."""
    if lacking := _read_after(owner, read_mark(conn)):
        _take(conn, lacking)


def _read_after(owner: Connection[Any], mark: int) -> str | None:
    return fetch_value(owner, _SQL.read_after, {"after": mark})


def _take(conn: Connection[Any], edits: str | None) -> None:
    conn.execute(_SQL.take, {"edits": edits})
    conn.commit()


def is_access_held(conn: Connection[Any], *subjects: str) -> bool:
    """Return whether this node lacks an edit of a token, or of a user's or tenant's logins."""
    return bool(fetch_value(conn, _SQL.is_access_held, {"subjects": list(subjects)}))


def are_events_held(conn: Connection[Any], tenant: str | None) -> bool:
    """Return whether this node lacks a subscription for a tenant's events, or an edit of one."""
    return bool(fetch_value(conn, _SQL.are_events_held, {"tenant": tenant or ""}))
