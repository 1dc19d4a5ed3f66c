"""Reading, drafting, starting and stopping bulk actions on all nodes, for pages and the API.

Each node concerned has a share under the same id. Nodes commit one after another, so an action can
reach only some of them. It then raises an error that says so, and repeating it completes it.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar
from uuid import UUID

from flask import g
from psycopg import Connection

from fencepost.dashboard import fleet
from fencepost.dashboard.acting import acting
from fencepost.dashboard.database import PREVIEW_TIMEOUT, connection, transaction
from fencepost.dashboard.pools import current_node
from fencepost.deliveries.bulk_shares import fractions, merge_parts, merge_shares
from fencepost.deliveries.filters import DeliveryFilter, Page, Position
from fencepost.deliveries.merging import merge_pages
from fencepost.deliveries.models import BulkAction, Replay, ReplayPart
from fencepost.errors import ConflictError, DatabaseUnavailableError, NotFoundError
from fencepost.publish import uuid7
from fencepost.store import bulk
from fencepost.store.audit import log_action
from fencepost.store.fleet import Node
from fencepost.store.lists import pin, read_clock

B = TypeVar("B", bound=BulkAction)
T = TypeVar("T")
COUNT_TIMEOUT: Final = "12 s"  # for everything since a time; a dialog waits 15 s
_DONE: Final = {"start": "started", "pause": "paused", "resume": "resumed", "cancel": "cancelled"}


class PartlyChangedError(DatabaseUnavailableError):
    """A node did not answer, so its share of a bulk action is as it was."""


# Reading


def find(kind: type[B], id_: UUID) -> B:
    """Return a bulk action. Raises NotFoundError, or NodeAwayError if it may be a draft."""
    if not fleet.nodes():
        return bulk.get(connection(), kind, id_)
    for action in _gather(kind, [id_]):
        if action.started_at is None and action.state == "UNKNOWN":
            raise fleet.NodeAwayError(*action.unread)
        return action
    if fleet.away():
        raise fleet.NodeAwayError(*fleet.away())
    raise NotFoundError(f"There is no {kind.thing} {id_}.")


def list_started(
    kind: type[B], *, limit: int = 50, after: Position | None = None, before: Position | None = None
) -> Page[B]:
    """List the bulk actions of a kind, the newest first, without drafts."""
    pages = fleet.each(
        lambda: bulk.list_started(connection(), kind, limit=limit, after=after, before=before)
    )
    page = merge_pages(
        pages, lambda row: Position(row.id), limit=limit, is_backwards=before is not None
    )
    return replace(page, rows=_as_wholes(kind, page.rows))


def list_running(kind: type[B], most: int) -> Sequence[B]:
    """List the bulk actions that are running or have paused themselves, the oldest first."""
    found = fleet.each(lambda: bulk.list_running(connection(), kind, most))
    unique = {row.id: row for rows in found for row in rows}
    return _as_wholes(kind, [unique[id_] for id_ in sorted(unique)[:most]])


def list_parts(replay: Replay, *, limit: int = bulk.MOST_PARTS) -> Sequence[ReplayPart]:
    """List a replay's parts, largest first."""
    found = on_shares(replay, lambda: bulk.list_parts(connection(), replay.id, limit=limit))
    return merge_parts(found, limit)


def measure_parts(replay: Replay) -> bulk.Parts:
    """Return the number and size of a replay's parts."""
    found = on_shares(replay, lambda: bulk.measure_parts(connection(), replay.id))
    return bulk.Parts(
        sum(each.count for each in found),
        max(each.largest for each in found),
        max(each.longest for each in found),
    )


def on_shares(action: BulkAction, work: Callable[[], T]) -> list[T]:
    """Return what ``work`` returns on each node that has a share of the action and answers."""
    return fleet.each(work, _named(action.shares))


def _as_wholes(kind: type[B], rows: Sequence[B]) -> Sequence[B]:
    return _gather(kind, [row.id for row in rows]) if rows and fleet.nodes() else rows


def _gather(kind: type[B], ids: Sequence[UUID]) -> list[B]:
    found: dict[UUID, dict[str, B]] = {id_: {} for id_ in ids}
    for name, shares in _by_node(lambda: bulk.get_many(connection(), kind, ids)).items():
        for share in shares:
            found[share.id][name] = share
    names = {node.name for node in fleet.fleet()}
    return [merge_shares(shares, names) for shares in found.values() if shares]


def _by_node(work: Callable[[], T], among: Sequence[Node] | None = None) -> dict[str, T]:
    found = fleet.each(lambda: (current_node(), work()), among)
    return {node.name: result for node, result in found if node}


def _named(names: Collection[str]) -> list[Node]:
    return [node for node in fleet.fleet() if node.name in names]


def _on(name: str) -> AbstractContextManager[None]:
    return fleet.on(fleet.fleet().named(name))


# Drafting


def draft(
    make: Callable[..., B],
    scope: DeliveryFilter,
    *,
    timeout: str = PREVIEW_TIMEOUT,
    may_leave_out: bool = False,
) -> B:
    """Draft a bulk action by calling ``make(conn, scope, actor=, share_of=)`` on each node.

    Raises NodeAwayError if a node that may have matches is away, unless ``may_leave_out`` is set.
    Nothing is left out of a customer's draft, since a customer could not be told what is missing.
    """
    scope = pin(connection(), scope)
    if not fleet.nodes():
        with transaction(timeout=timeout) as conn:
            return make(conn, scope, actor=str(g.actor))
    count = partial(_count, lambda conn, **more: make(conn, scope, **more), _new_id(), timeout)
    counted = _by_node(count)
    absent = [node.name for node in fleet.nodes() if node.name not in counted]
    matched = sum(share.matched for share, _ in filter(None, counted.values()))
    is_complete = not absent or 0 < len(set(scope.id)) == matched
    left_out = [] if is_complete else sorted(_may_match(scope).intersection(absent))
    if left_out and (g.actor.tenant is not None or not may_leave_out):
        raise fleet.NodeAwayError(*left_out)
    return _join(counted, count, left_out)


def redraft(id_: UUID, *, without_delivered: bool = False, may_leave_out: bool = False) -> Replay:
    """Draft what a stopped or unstarted replay has not reached. See ``bulk.redraft``."""
    make = partial(bulk.redraft, replay_id=id_, without_delivered=without_delivered)
    if not fleet.nodes():
        with transaction(timeout=COUNT_TIMEOUT) as conn:
            return make(conn, actor=str(g.actor))
    was = find(Replay, id_)
    if was.unread:
        raise fleet.NodeAwayError(*was.unread)
    bulk.check_stopped(was)
    if bulk.MISSED_SINCE in was.filter:
        return draft(
            lambda conn, _, **more: bulk.redraft_backfill(conn, was, **more),
            DeliveryFilter(sub=(UUID(was.filter["sub"][0]),)),
            timeout=COUNT_TIMEOUT,
            may_leave_out=may_leave_out,
        )
    unfinished = [name for name, share in was.shares.items() if share and share.state != "DONE"]
    count = partial(_count, make, _new_id(), COUNT_TIMEOUT)
    counted = _by_node(count, _named(unfinished))
    if absent := [name for name in unfinished if name not in counted]:
        raise fleet.NodeAwayError(*absent)
    return _join(counted, count, was.left_out)


def _new_id() -> UUID:
    return uuid7(int(read_clock(connection()).timestamp() * 1000), secrets.token_bytes(10))


def _count(
    make: Callable[..., B], id_: UUID, timeout: str, *, keeps_empty: bool = False
) -> tuple[B, Mapping[UUID, int]] | None:
    """Draft this node's share, and return it with its count for each subscription."""
    with transaction(timeout=timeout) as conn:
        share = make(conn, actor=str(g.actor), share_of=id_)
        if share.matched or keeps_empty:
            return share, bulk.count_parts(conn, id_)
        conn.rollback()
        return None


def _may_match(scope: DeliveryFilter) -> set[str]:
    """Return the names of the nodes that may have deliveries in a scope."""
    tenants = scope.tenant or (bulk.sole_tenants(connection(), scope.sub) if scope.sub else [None])
    return {node.name for tenant in tenants for node in fleet.nodes(tenant)}


def _join(
    counted: Mapping[str, tuple[B, Mapping[UUID, int]] | None],
    count: Callable[..., Any],
    left_out: Iterable[str],
) -> B:
    """Record the other shares in each one. Until then, the draft is expired and not logged."""
    kept = {name: result for name, result in counted.items() if result}
    if not kept:
        kept = _by_node(partial(count, keeps_empty=True), _named(counted)[:1])
    nodes = dict.fromkeys(left_out) | {name: share.eligible for name, (share, _) in kept.items()}
    joined: dict[str, B] = {}
    for name, (share, parts) in kept.items():
        with _on(name), transaction() as conn:
            shared = fractions(parts, (each for _, each in kept.values()))
            joined[name] = bulk.join_share(conn, share, nodes, shared)
            if len(joined) == len(kept):
                bulk.log(conn, merge_shares(joined, nodes), "draft", actor=str(g.actor), affected=0)
    return merge_shares(joined, nodes)


# Starting and stopping


def start(
    kind: type[B],
    id_: UUID,
    begin: Callable[..., B],
    *,
    asked: Mapping[str, object],
    timeout: str | None = None,
) -> B:
    """Start a draft by calling ``begin(conn, actor=, whole=)`` on one node, then on the others.

    That first commit decides: it checks the whole's count and a tenant's limit, and is logged.
    """
    act = partial(acting, f"{kind.thing}.start", id_, asked=asked, timeout=timeout)
    if not fleet.nodes():
        with act() as (conn, actor):
            return begin(conn, actor=actor)
    action = find(kind, id_)
    if action.unread:
        raise fleet.NodeAwayError(*action.unread)
    first, *others = action.shares
    with _on(first), act() as (conn, actor):
        _check_not_cancelled(action)
        started = begin(conn, actor=actor, whole=action)
    waiting = [name for name in others if name in _in_states(action, ["DRAFT"])]
    # If it was started before, this request only completes it.
    logged_as = None if action.started_at is None else "resume"
    return _spread(action, "start", waiting, partial(bulk.follow, started=started), logged_as)


def move(
    kind: type[B], id_: UUID, verb: bulk.Move, *, asked: Mapping[str, object] | None = None
) -> B:
    """Pause, resume or cancel a bulk action. Resuming also starts the shares that never started."""
    act = partial(acting, f"{kind.thing}.{verb}", id_, asked=asked)
    if not fleet.nodes():
        with act() as (conn, actor):
            return bulk.move(conn, kind, id_, verb, actor=actor)
    action = find(kind, id_)
    from_states, values = bulk.TRANSITIONS[verb]
    is_restart = verb == "resume" and action.started_at is not None
    names = _in_states(action, [*from_states, "DRAFT"] if is_restart else from_states)
    with _on(next(name for name, share in action.shares.items() if share)), act():
        if verb == "resume":
            _check_not_cancelled(action)
        if not (names or action.unread or action.state == values["state"]):
            raise bulk.not_available(action)

    def change(conn: Connection[Any]) -> bool:
        is_started = is_restart and bulk.follow(conn, action)
        return is_started or bulk.move_share(conn, kind, id_, verb)

    return _spread(action, verb, names, change, verb)


def _in_states(action: BulkAction, states: Collection[str]) -> list[str]:
    return [name for name, share in action.shares.items() if share and share.state in states]


def _check_not_cancelled(action: BulkAction) -> None:
    if "CANCELLED" in action.states:
        rest = (
            "draft a new one" if action.state == "CANCELLED" else "cancel it again to finish that"
        )
        raise ConflictError(f"This {action.thing} was cancelled; {rest}.")


def _spread(
    action: B,
    verb: str,
    names: Sequence[str],
    change: Callable[[Connection[Any]], bool],
    logged_as: str | None,
) -> B:
    """Change the shares on these nodes, with one audit entry. Raise if any share is not reached."""
    missed, actor = list(action.unread), str(g.actor)
    for place, name in enumerate(names):
        try:
            with _on(name), transaction() as conn:
                is_changed = change(conn)
                if is_changed and logged_as:
                    rest = names[place:]
                    affected = sum(each.remaining for each in map(action.shares.get, rest) if each)
                    bulk.log(conn, action, logged_as, actor=actor, affected=affected, nodes=rest)
            logged_as = None if is_changed else logged_as
        except DatabaseUnavailableError:
            missed.append(name)
    if not missed:
        return find(type(action), action.id)
    message = f"Part of this {action.thing} could not be {_DONE[verb]}. Try again in a moment."
    if g.actor.tenant is None:
        message = (
            f"This {action.thing} was not {_DONE[verb]} on node {' and '.join(sorted(missed))},"
            f" which did not answer. To finish, {verb} it again when the node is back."
        )
    for name in [name for name in action.shares if name not in missed][:1]:
        with suppress(DatabaseUnavailableError), _on(name), transaction() as conn:
            log_action(
                conn,
                actor=actor,
                action=f"{action.thing}.{verb}",
                target=str(action.id),
                params={"refused": message},
                affected=0,
                outcome="refused",
            )
    raise PartlyChangedError(message)
