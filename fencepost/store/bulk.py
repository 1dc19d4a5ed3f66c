"""Bulk actions, whichever they are: a draft with exact counts, then its start, and its end.

The functions that change something need a transaction of their caller, and write what
they did to the log of actions in it. ``replays`` and ``discards`` have what is special to
one kind; the work itself is done by ``requeue`` and ``giving_up``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from datetime import timedelta
from typing import Any, Final, Literal, LiteralString, TypeVar, cast
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row
from psycopg.types.json import Jsonb

from fencepost.cursors import Page, Position
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.filters import DeliveryFilter
from fencepost.records import BulkAction
from fencepost.store import refused
from fencepost.store.actions import check_reason, log_action, need_transaction
from fencepost.store.conditions import pin, read_clock, where
from fencepost.store.paging import fetch_page
from fencepost.store.queries import load

_SQL = load("bulk.sql")

DRAFT_LIFE: Final = timedelta(minutes=15)
"""How long a draft's count is good for."""

MOST_SET_ASIDE: Final = 10_000
"""Per bulk action. Beyond this, the fault is not one of single rows."""

Move = Literal["pause", "resume", "cancel"]
"""What is done to a bulk action that was started; only replays can pause."""

_MOVES: Final[Mapping[Move, tuple[list[str], Mapping[str, object]]]] = {
    "pause": (["RUNNING"], {"state": "PAUSED"}),
    # Who goes on with one that paused itself gives it as many attempts as it had at first.
    "resume": (["PAUSED"], {"state": "RUNNING", "paused_reason": None, "recent": []}),
    "cancel": (["DRAFT", "RUNNING", "PAUSED"], {"state": "CANCELLED"}),
}
"""From which states, and what changes."""

B = TypeVar("B", bound=BulkAction)


def columns(kind: type[BulkAction], table: str | None = None) -> sql.Composed:
    """Give the columns that a record of this kind is made from, of the table by that name."""
    of_table = () if table is None else (table,)
    return sql.SQL(", ").join(sql.Identifier(*of_table, field.name) for field in fields(kind))


def get(conn: Connection[Any], kind: type[B], id_: UUID) -> B:
    """Give a bulk action as it is now.

    Raises:
        NotFoundError: there is none of this kind with this id.
    """
    return _find(conn, kind, id_, _SQL.get_one)


def list_started(
    conn: Connection[Any],
    kind: type[B],
    *,
    limit: int = 50,
    after: Position | None = None,
    before: Position | None = None,
) -> Page[B]:
    """List the bulk actions of a kind, the newest first, without drafts."""
    return fetch_page(
        conn,
        sql.SQL(_SQL.list_started),
        {},
        row_factory=class_row(kind),
        position=lambda row: Position(row.id),
        limit=limit,
        after=after,
        before=before,
        parts={"columns": columns(kind), "table": _table(kind)},
    )


def lock(conn: Connection[Any], kind: type[B], id_: UUID) -> B:
    """Give a bulk action, and let nobody change it or make its next batch before the commit.

    Raises:
        NotFoundError: there is none of this kind with this id.
    """
    need_transaction(conn)
    return _find(conn, kind, id_, _SQL.lock_one)


def draft(
    conn: Connection[Any],
    kind: type[B],
    statement: LiteralString,
    scope: DeliveryFilter,
    *,
    actor: str,
    reason: str | None,
    **terms: object,
) -> B:
    """Fix what would be done to which deliveries, and count them; touches none.

    Args:
        conn: inside a transaction; the caller commits.
        kind: of bulk action.
        statement: which counts, and inserts the draft.
        scope: which deliveries; without ``state`` those in the DLQ.
        actor: who drafts it.
        reason: why; needed at the start at the latest.
        terms: what else the statement asks for.

    Returns:
        The draft, good for 15 minutes.

    Raises:
        InvalidInputError: ``reason``.
    """
    need_transaction(conn)
    scope = pin(conn, scope.of_dead_letters())
    conditions, params = where(scope)
    params |= {
        "filter": Jsonb(scope.to_json()),
        "reason": check_reason(reason),
        "actor": actor,
        "life": DRAFT_LIFE,
        **terms,
    }
    (found,) = _query(conn, kind, statement, params, conditions=conditions)
    _log(conn, found, "draft", actor=actor, affected=0)
    return found


def start(
    conn: Connection[Any],
    kind: type[B],
    id_: UUID,
    *,
    actor: str,
    reason: str | None = None,
    confirm: int | None = None,
    **terms: object,
) -> B:
    """Start a draft; what it is done to is the draft's stored scope, never a new one.

    Starting again with the same values gives it as it is: pressed twice, started once.

    Args:
        conn: inside a transaction; the caller commits.
        kind: of bulk action.
        id_: the draft's.
        actor: who starts it.
        reason: why; None: as drafted.
        confirm: must equal ``eligible`` where given.
        terms: columns that a start may change; None: as drafted.

    Raises:
        NotFoundError: there is none of this kind with this id.
        ConflictError: the draft has expired, was cancelled, was started with other values, or
            has nothing that it could be done to.
        InvalidInputError: ``reason`` (none was given) or ``confirm``.
    """
    terms["reason"] = check_reason(reason)
    found = lock(conn, kind, id_)
    given: dict[str, Any] = {name: each for name, each in terms.items() if each is not None}
    wanted = replace(found, **given)
    if confirm is not None and confirm != found.eligible:
        raise InvalidInputError("confirm", f"confirm must be {found.eligible}, the eligible count")
    if found.state != "DRAFT":
        if wanted != found or found.state == "CANCELLED":
            raise ConflictError(f"{_name(found)} is {found.state}; draft a new one.")
        return found
    if found.expires_at <= read_clock(conn):
        raise ConflictError(f"The draft {id_} has expired; draft a new one, with new counts.")
    if not found.eligible:
        raise ConflictError(
            f"The draft {id_} has nothing to {kind.thing}: of {found.matched} deliveries that match"
            " its filter none is eligible."
        )
    if wanted.reason is None:
        raise InvalidInputError("reason", f"reason is required: say why you {kind.thing} these")
    started = _change(conn, found, _SQL.start, {"state": "RUNNING", **given}, actor=actor)
    _log(conn, started, "start", actor=actor, affected=started.eligible)
    return started


def move(conn: Connection[Any], kind: type[B], id_: UUID, verb: Move, *, actor: str) -> B:
    """Pause a bulk action, go on with it, or end it; done twice it is done once.

    It stops before the next batch: those that it was done to already stay as they are.

    Raises:
        NotFoundError: there is none of this kind with this id.
        ConflictError: this cannot be done to one in its state.
    """
    from_states, values = _MOVES[verb]
    found = lock(conn, kind, id_)
    if found.state == values["state"]:
        return found
    moved = _change(conn, found, _SQL.move, values, from_states=from_states)
    _log(conn, moved, verb, actor=actor, affected=moved.remaining)
    return moved


def unmoved_since_draft(kind: type[BulkAction]) -> sql.Composed:
    """Return the condition that a delivery has not moved since the draft was made.

    The statement has the parameter ``replay_id`` or ``discard_id``.
    """
    return sql.SQL(_SQL.unmoved_since_draft).format(
        table=_table(kind), id=sql.Placeholder(f"{kind.thing}_id")
    )


def run_batch(
    conn: Connection[Any],
    run: B,
    statement: LiteralString,
    params: Mapping[str, object],
    *,
    picked: sql.Composable,
    moves: sql.Composable,
) -> B:
    """Execute a batch. If some of its deliveries make it fail, set those aside instead.

    Later batches pass over them. A refused delivery counts as skipped in the end; a locked one
    is picked again when it is free.

    Args:
        conn: inside the transaction that holds the lock on ``run``.
        run: a running bulk action.
        statement: does the batch and returns the bulk action.
        params: of the statement.
        picked: its part that chooses the deliveries.
        moves: its part that writes them.

    Raises:
        ConflictError: it is not running any more.
        psycopg.Error: the batch failed, and no delivery is to blame.
    """
    query = sql.SQL(statement).format(columns=columns(type(run), "r"), picked=picked, moves=moves)
    try:
        with conn.transaction(), conn.cursor(row_factory=class_row(type(run))) as cur:
            after = cur.execute(query, params).fetchone()
            if after is None:
                raise ConflictError(f"{_name(run)} is not running any more.")
            return after
    except psycopg.errors.QueryCanceled:
        raise
    except psycopg.Error as error:
        if refused.is_about_no_row(conn, error) or not _set_aside(conn, run, params, picked, moves):
            raise
    return run


def _set_aside(
    conn: Connection[Any],
    run: BulkAction,
    params: Mapping[str, object],
    picked: sql.Composable,
    moves: sql.Composable,
) -> bool:
    """Note the locked and refused deliveries of a batch, and return whether there are any."""
    trial = sql.SQL(_SQL.try_moves).format(moves=moves)
    with conn.transaction(force_rollback=True), conn.cursor(row_factory=scalar_row) as cur:
        if (cur.execute(_SQL.count_set_aside, {"id": run.id}).fetchone() or 0) >= MOST_SET_ASIDE:
            return False
        refused.limit_lock_waits(conn)
        ids = cur.execute(sql.SQL(_SQL.read_picked).format(picked=picked), params).fetchall()
        free = cur.execute(_SQL.lock_free, {"ids": ids}).fetchall()
        _, failed = refused.write_batch(
            conn, free, lambda part: cur.execute(trial, {**params, "ids": list(part)}).fetchall()
        )
    locked = list(set(ids) - set(free))
    errors = {id_: error for id_, error in failed if not refused.is_transient(error)}
    errors |= dict.fromkeys(locked, psycopg.Error("locked by another session"))
    refused.note_refused(conn, cast("refused.Step", run.thing), errors)
    conn.execute(
        _SQL.pass_over, {"id": run.id, "step": run.thing, "ids": list(errors), "locked": locked}
    )
    return bool(errors)


def fail(conn: Connection[Any], found: BulkAction, failure: str) -> None:
    """End a running one that cannot go on, with a line that says why."""
    query = sql.SQL(_SQL.fail).format(table=_table(type(found)))
    conn.execute(query, {"id": found.id, "failure": failure})


def _find(conn: Connection[Any], kind: type[B], id_: UUID, statement: LiteralString) -> B:
    for found in _query(conn, kind, statement, {"id": id_}):
        return found
    raise NotFoundError(f"There is no {kind.thing} {id_}.")


def _change(
    conn: Connection[Any],
    was: B,
    statement: LiteralString,
    values: Mapping[str, object],
    **params: object,
) -> B:
    assignments = sql.SQL(", ").join(
        sql.SQL("{} = {}").format(sql.Identifier(name), sql.Placeholder(name)) for name in values
    )
    params |= {"id": was.id, **values}
    for changed in _query(conn, type(was), statement, params, values=assignments):
        return changed
    raise ConflictError(f"{_name(was)} is {was.state}; this cannot be done to it now.")


def _query(
    conn: Connection[Any],
    kind: type[B],
    statement: LiteralString,
    params: Mapping[str, object],
    **parts: sql.Composable,
) -> Sequence[B]:
    query = sql.SQL(statement).format(table=_table(kind), columns=columns(kind), **parts)
    with conn.cursor(row_factory=class_row(kind)) as cur:
        return cur.execute(query, params).fetchall()


def _table(kind: type[BulkAction]) -> sql.Identifier:
    return sql.Identifier(f"webhook_{kind.thing}s")


def _name(found: BulkAction) -> str:
    return f"{found.thing.capitalize()} {found.id}"


def _log(conn: Connection[Any], found: BulkAction, verb: str, *, actor: str, affected: int) -> None:
    asked = {"filter": found.filter, "reason": found.reason, **found.terms}
    log_action(
        conn,
        actor=actor,
        action=f"{found.thing}.{verb}",
        target=str(found.id),
        params={**asked, "eligible": found.eligible},
        affected=affected,
    )
