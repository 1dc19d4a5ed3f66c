"""Deliveries, their trails, and what receivers answered: the reading side."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, dict_row, kwargs_row, scalar_row

from fencepost.deliveries.filters import DeliveryFilter, Page, Position
from fencepost.deliveries.models import COUNT_CAP, Delivery, FencedWrite, TrailRow
from fencepost.deliveries.states import Phase, State
from fencepost.encryption.keyring import Keyring
from fencepost.errors import ConflictError, NotFoundError
from fencepost.store.audit import check_reason, log_action, need_transaction
from fencepost.store.lists import (
    LAST_SUCCESS,
    are_told,
    bound_of,
    fetch_page,
    from_the_start,
    pin,
    where,
)
from fencepost.store.queries import load
from fencepost.text import format_moment

_SQL = load("deliveries.sql")
_COLUMNS = sql.SQL(_SQL.columns)


def list_deliveries(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    limit: int = 50,
    after: Position | None = None,
    before: Position | None = None,
    is_from_end: bool = False,
    is_oldest_first: bool = False,
) -> Page[Delivery]:
    """List deliveries, the newest first; dead letters alone by the moment of entry, latest first.

    Where no index tells which ones match, a page looks through ``reach.LOOKED_AT`` rows at most:
    it may be short, or empty, and have a next one.

    Args:
        conn: reads only.
        scope: which ones; relative bounds count back from the database's clock.
        limit: of one page, 1 to 200.
        after: continue right after this row.
        before: those right before this row; never both.
        is_from_end: the last page; with neither of the two.
        is_oldest_first: the other way around; the rest goes with the order.
    """
    scope = pin(conn, scope)
    several = len(scope.sub) > 1
    conditions, params = where(replace(scope, sub=()) if several else scope)
    if several:
        params |= {"f_sub": list(scope.sub)}
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_deliveries_of_many if several else _SQL.list_deliveries),
        params,
        row_factory=kwargs_row(_delivery),
        position=lambda row: Position(row.id, row.dead_at if scope.is_by_entry else None),
        limit=limit,
        after=after,
        before=before,
        is_from_end=is_from_end,
        is_by_entry=scope.is_by_entry,
        is_oldest_first=is_oldest_first,
        parts={"columns": _COLUMNS, "conditions": conditions},
        find_reach=partial(find_reach, conn, scope),
    )


def refresh_deliveries(
    conn: Connection[Any], scope: DeliveryFilter, ids: Sequence[UUID]
) -> list[tuple[Delivery, bool]]:
    """Read again what a page of a list shows, in its order, whatever has become of it.

    Args:
        conn: reads only.
        scope: of the list.
        ids: of its rows.

    Returns:
        Each with whether the filter still matches it; those that are gone are left out.
    """
    conditions, params = where(pin(conn, scope))
    query = sql.SQL(_SQL.refresh_deliveries).format(columns=_COLUMNS, conditions=conditions)
    with conn.cursor(row_factory=kwargs_row(_matched)) as cur:
        return cur.execute(query, {**params, "ids": list(ids)}).fetchall()


def _matched(*, matches: bool, **rest: Any) -> tuple[Delivery, bool]:  # noqa: ANN401 - likewise
    return _delivery(**rest), matches


def _delivery(*, current_state: str, **rest: Any) -> Delivery:  # noqa: ANN401 - the rest of a row
    return Delivery(current_state=State(current_state), **rest)


def get_delivery(conn: Connection[Any], delivery_id: UUID) -> Delivery:
    """Give one delivery.

    Raises:
        NotFoundError: there is none with this id, or no longer.
    """
    query = sql.SQL(_SQL.get_delivery).format(columns=_COLUMNS)
    with conn.cursor(row_factory=kwargs_row(_delivery)) as cur:
        found = cur.execute(query, {"id": delivery_id}).fetchone()
    if found is None:
        raise NotFoundError(f"There is no delivery {delivery_id}.")
    return found


def list_of_event(
    conn: Connection[Any], event_id: UUID, *, limit: int | None = None
) -> list[Delivery]:
    """List the deliveries of one event, in the order in which they were made; None: all."""
    query = sql.SQL(_SQL.list_of_event).format(columns=_COLUMNS)
    with conn.cursor(row_factory=kwargs_row(_delivery)) as cur:
        return cur.execute(query, {"event_id": event_id, "limit": limit}).fetchall()


def read_trail(conn: Connection[Any], delivery_id: UUID) -> list[TrailRow]:
    """Read the trail of a delivery in the order of ``seq``; empty when there is none."""
    with conn.cursor(row_factory=class_row(TrailRow)) as cur:
        return cur.execute(_SQL.read_trail, {"id": delivery_id}).fetchall()


def read_fenced(conn: Connection[Any], delivery_id: UUID) -> list[FencedWrite]:
    """Read the late writes to a delivery that fencing refused, oldest first."""
    with conn.cursor(row_factory=class_row(FencedWrite)) as cur:
        return cur.execute(_SQL.read_fenced, {"id": delivery_id}).fetchall()


def read_response(
    conn: Connection[Any], endpoint_keyring: Keyring, delivery_id: UUID, attempt: int
) -> Mapping[str, Any] | None:
    """Read what the receiver answered to one attempt; None where it was not kept.

    Args:
        conn: reads only.
        endpoint_keyring: opens it.
        delivery_id: of the delivery.
        attempt: the ``attempt_count`` of the request.

    Raises:
        KeyUnavailableError: its key is not in the keyring.
        UndecryptableError: it was changed since.
    """
    with conn.cursor(row_factory=scalar_row) as cur:
        sealed = cur.execute(_SQL.read_response, {"id": delivery_id, "attempt": attempt}).fetchone()
    if sealed is None:
        return None
    text = endpoint_keyring.open(sealed, context=("response", str(delivery_id), str(attempt)))
    return cast("Mapping[str, Any]", json.loads(text))


def count_by_state(conn: Connection[Any], sub: UUID | None = None) -> dict[State, int]:
    """Count the deliveries in every state, exactly; a state that has none counts 0.

    Args:
        conn: reads only.
        sub: of one subscription; None: of all, which reads the whole table.
    """
    counts = dict.fromkeys(State, 0)
    query = _SQL.count_by_state if sub is None else _SQL.count_by_state_of
    for state, count in conn.execute(query, {"sub": sub}):
        counts[State(state)] = count
    return counts


def count_capped(conn: Connection[Any], scope: DeliveryFilter, cap: int = COUNT_CAP) -> int:
    """Count what a filter matches, up to a limit.

    Returns:
        The exact number up to ``cap``; ``cap + 1`` stands for "more than ``cap``".
    """
    conditions, params = where(pin(conn, scope))
    query = sql.SQL(_SQL.count_capped).format(conditions=conditions)
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("int", cur.execute(query, params | {"most": cap + 1}).fetchone())


@dataclass(frozen=True, slots=True)
class Matches:
    """How many deliveries a filter matches.

    Attributes:
        count: up to the limit; one more stands for "more than that".
        is_whole: False: so many were found as far as was looked; there may be more.
    """

    count: int
    is_whole: bool


def count_in_reach(conn: Connection[Any], scope: DeliveryFilter, cap: int = COUNT_CAP) -> Matches:
    """Count what a filter matches, up to a limit, and as far as the first page of its list looks.

    Args:
        conn: reads only.
        scope: which ones.
        cap: the limit.
    """
    scope = pin(conn, scope)
    keyset, order = from_the_start(is_by_entry=scope.is_by_entry)
    reach = find_reach(conn, scope, keyset=keyset, order=order, place={})
    if reach is None:
        return Matches(count_capped(conn, scope, cap), is_whole=True)
    conditions, params = where(scope)
    query = sql.SQL(_SQL.count_within).format(
        conditions=conditions,
        bound=bound_of(is_by_entry=scope.is_by_entry, ascending=False),
        order=order,
    )
    params |= {"most": cap + 1, "reach_id": reach.id, "reach_at": reach.at}
    with conn.cursor(row_factory=scalar_row) as cur:
        count = cast("int", cur.execute(query, params).fetchone())
    return Matches(count, is_whole=count > cap)


# What people do to deliveries.
#
# Each function that changes something needs a transaction of its caller: it writes what it
# did to the log of actions as well, and both hold or neither does.

__all__ = ["discard_delivery", "given_up", "log_action", "replay_delivery"]


def replay_delivery(
    conn: Connection[Any], delivery_id: UUID, *, actor: str, reason: str | None = None
) -> Delivery:
    """Send a delivery again: a RETRIED one now, one that is DELIVERED or in the DLQ anew.

    Args:
        conn: inside a transaction; the caller commits.
        delivery_id: which one; it keeps its id and its ``webhook-id``.
        actor: who wants it.
        reason: why; shown in its timeline.

    Returns:
        The delivery as it is now: RETRIED and due.

    Raises:
        NotFoundError: there is none.
        ConflictError: a worker holds it, it waits to be replayed already, its subscription
            was removed or its payload erased; nothing was changed.
    """
    need_transaction(conn)
    reason = check_reason(reason)
    moves = sql.SQL(_SQL.replay_moves).format(guard=sql.SQL(_SQL.any_row))
    query = sql.SQL(_SQL.replay_delivery).format(moves=moves)
    params = {"id": delivery_id, "actor": actor, "reason": reason, "replay_id": None}
    with conn.cursor(row_factory=dict_row) as cur:
        found = cur.execute(query, params).fetchone()
        if found is not None and found["obstacle"] == "moved":
            # Somebody was faster. Its row is locked now, so a second look is the last.
            found = cur.execute(query, params).fetchone()
    if found is None:
        raise NotFoundError(f"There is no delivery {delivery_id}.")
    if found["obstacle"] is not None:
        raise ConflictError(f"Delivery {delivery_id} {_why_not_replayed(found)}")
    _log(conn, found, actor=actor, action="delivery.replay", target=delivery_id, reason=reason)
    return get_delivery(conn, delivery_id)


def _why_not_replayed(found: Mapping[str, Any]) -> str:
    state = found["from_state"]
    match found["obstacle"]:
        case "state" if state in (State.LEASED, State.ATTEMPTED):
            return f"is {state}: a worker has it in hand; wait for the outcome."
        case "state":
            return f"is {state}: it is sent without help; nothing to replay yet."
        case "removed":
            return f"is {state}, but its subscription was removed: there is nowhere to send it."
        case "erased":
            return f"is {state}, but its payload was erased: there is nothing to send."
        case _:
            return (
                f"is {state}: it was replayed by {found['replayed_by']} at"
                f" {format_moment(found['replayed_at'])} and waits for a worker."
            )


def discard_delivery(
    conn: Connection[Any], delivery_id: UUID, *, actor: str, reason: str | None = None
) -> Delivery:
    """Give a delivery up: it will not be sent, and bulk replays pass over it.

    Args:
        conn: inside a transaction; the caller commits.
        delivery_id: one that is ENCRYPTED, RETRIED or in the DLQ.
        actor: who gives it up.
        reason: why; shown in its timeline.

    Returns:
        The delivery as it is now: in the DLQ, with ``discarded_at``.

    Raises:
        NotFoundError: there is none.
        ConflictError: a worker holds it, it was delivered, or it is discarded already.
    """
    need_transaction(conn)
    reason = check_reason(reason)
    moves = sql.SQL(_SQL.discard_moves).format(guard=sql.SQL(_SQL.any_row))
    query = sql.SQL(_SQL.discard_delivery).format(moves=moves)
    with conn.cursor(row_factory=dict_row) as cur:
        found = cur.execute(query, {"id": delivery_id} | given_up(actor, reason)).fetchone()
    if found is None:
        raise NotFoundError(f"There is no delivery {delivery_id}.")
    if found["obstacle"] == "discarded":
        raise ConflictError(f"Delivery {delivery_id} is DLQ and discarded already.")
    if found["obstacle"] is not None:
        raise ConflictError(
            f"Delivery {delivery_id} is {found['from_state']}: only one that is ENCRYPTED,"
            " RETRIED or in the DLQ can be discarded."
        )
    _log(conn, found, actor=actor, action="delivery.discard", target=delivery_id, reason=reason)
    return get_delivery(conn, delivery_id)


def given_up(actor: str | None, reason: str | None) -> dict[str, str | None]:
    """Write what ``discard_moves`` needs: who, why, and both in the reason of the DLQ."""
    dead_reason = "discarded" if reason is None else f"discarded: {reason}"
    return {"actor": actor, "reason": reason, "dead_reason": dead_reason}


def _log(
    conn: Connection[Any],
    found: Mapping[str, Any],
    *,
    actor: str,
    action: str,
    target: UUID,
    reason: str | None,
) -> None:
    asked = {"reason": reason, "from_state": found["from_state"]}
    log_action(conn, actor=actor, action=action, target=str(target), params=asked, affected=1)


# Search: from an id, a key or a name, in whole or by its beginning, to the thing.

MOST: Final = 50
"""Of each kind."""
SHORTEST: Final = 3
"""Characters of a beginning; a whole name or key may be shorter."""

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_ID_PREFIX = re.compile(r"[0-9a-f]{8,32}")
_VISIBLE = re.compile(r"[!-~]{1,255}")

Kind = Literal["delivery", "event", "replay", "subscription", "worker"]


@dataclass(frozen=True, slots=True)
class Found:
    """One thing that was found.

    Attributes:
        kind: what it is.
        id: of the thing; of a worker its name.
        label: an event type, a key, a name or a reason: what tells it from others.
        at: when it began to exist, where that is known.
    """

    kind: Kind
    id: str
    label: str
    at: datetime | None


def look_up(conn: Connection[Any], text: str) -> Sequence[Found]:
    """Find what has this id, key or name; of several, what matches in whole comes alone.

    Args:
        conn: reads only.
        text: an id or its first eight digits, an idempotency key or the name of a
            subscription or worker, or the beginning of one. An address of a page of ours is
            taken for the id in it.
    """
    text = text.strip()
    if "/" in text and (ids := _UUID.findall(text)):
        text = ids[-1]
    digits = text.replace("-", "").lower()
    if _ID_PREFIX.fullmatch(digits) and (found := _by_id(conn, digits)):
        return found
    if not text or "\0" in text:
        return ()
    limit = {"text": text, "limit": MOST}
    with conn.cursor(row_factory=class_row(Found)) as cur:
        hits: list[Found] = []
        if _VISIBLE.fullmatch(text):
            hits += cur.execute(_SQL.by_key, limit).fetchall()
        hits += cur.execute(_SQL.by_name, limit).fetchall()
    whole = [hit for hit in hits if text in (hit.label, hit.id)]
    return whole or (hits if len(text) >= SHORTEST else ())


def _by_id(conn: Connection[Any], digits: str) -> Sequence[Found]:
    bounds = {"low": UUID(digits.ljust(32, "0")), "high": UUID(digits.ljust(32, "f"))}
    with conn.cursor(row_factory=class_row(Found)) as cur:
        return cur.execute(_SQL.by_id, {**bounds, "limit": MOST}).fetchall()


# How far a page of a list looks, where no index tells which deliveries match.

LOOKED_AT: Final = 150_000
"""Rows that one page judges: some 60 ms. Whoever wants more goes on from where that ended."""

APART_LOOKED_AT: Final = 40_000
"""Likewise, where they lie apart from each other: dead letters, and those of one subscription."""

TRAILS_LOOKED_AT: Final = 4_000
"""Likewise, where the trail of each has to be asked."""


def find_reach(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    keyset: sql.Composable,
    order: sql.Composable,
    place: Mapping[str, Any],
) -> Position | None:
    """Find the last row that is looked at; None: all of them are.

    Args:
        conn: reads only.
        scope: pinned.
        keyset: where the page begins.
        order: in which it looks.
        place: parameters of the keyset.
    """
    if not _is_judged_by_row(scope):
        return None
    found, params = where(_told_by_an_index(scope))
    at = "d.dead_at" if scope.is_by_entry else "NULL::timestamptz"
    query = sql.SQL(_SQL.find_reach).format(at=sql.SQL(at), found=found, keyset=keyset, order=order)
    rows = rows_looked_at(scope)
    with conn.cursor(row_factory=class_row(Position)) as cur:
        return cur.execute(query, {**params, **place, "reach": rows - 1}).fetchone()


def rows_looked_at(scope: DeliveryFilter) -> int:
    """Say how many rows are looked at for one page."""
    if scope.worker is not None:
        return TRAILS_LOOKED_AT
    return APART_LOOKED_AT if scope.is_by_entry or len(scope.sub) == 1 else LOOKED_AT


def _is_judged_by_row(scope: DeliveryFilter) -> bool:
    if scope.id or scope.q is not None:
        return False  # few are meant
    are_rare = State.DELIVERED not in scope.state and not are_told(scope.state)
    return (
        bool(scope.type or scope.discarded or (scope.state and are_rare))
        or scope.worker is not None
        or any(each is not None for each in (scope.min_attempts, scope.max_attempts, scope.min_ms))
        or any(code.low <= LAST_SUCCESS for code in scope.code)
    )


def _told_by_an_index(scope: DeliveryFilter) -> DeliveryFilter:
    """Leave out what is judged row by row, and what no index has in the order of a list."""
    return replace(
        scope,
        state=scope.state if are_told(scope.state) else (),
        phase=None if scope.phase is Phase.PARKED else scope.phase,
        type=(),
        worker=None,
        min_attempts=None,
        max_attempts=None,
        min_ms=None,
        discarded=None,
        fenced=None,
        code=tuple(code for code in scope.code if code.low > LAST_SUCCESS),
        sub=scope.sub if len(scope.sub) == 1 else (),
    )
