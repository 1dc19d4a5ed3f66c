"""Bulk actions, whichever they are: a draft with exact counts, then its start, and its end.

The functions that change something need a transaction of their caller, and write what
they did to the log of actions in it. ``replays`` and ``discards`` have what is special to
one kind; the work itself is done by ``requeue`` and ``giving_up``.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import datetime, timedelta
from typing import Any, Final, Literal, LiteralString, TypeVar, cast
from uuid import UUID

import psycopg
from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row, tuple_row
from psycopg.types.json import Jsonb

from fencepost.deliveries.filters import DeliveryFilter, Page, Position
from fencepost.deliveries.models import FASTEST_REPLAY, BulkAction, Discard, Replay, ReplayPart
from fencepost.errors import ConflictError, InvalidInputError, NotFoundError
from fencepost.store import refused
from fencepost.store.audit import check_reason, log_action, need_transaction
from fencepost.store.deliveries import given_up
from fencepost.store.lists import fetch_page, pin, read_clock, where
from fencepost.store.queries import load

_SQL = load("bulk.sql")

DRAFT_LIFE: Final = timedelta(minutes=15)
"""How long a draft's count is good for."""

MOST_SET_ASIDE: Final = 10_000
"""Per bulk action. Beyond this, the fault is not one of single rows."""

Move = Literal["pause", "resume", "cancel"]
"""What is done to a bulk action that was started; only replays can pause."""

_TRANSITIONS: Final[Mapping[Move, tuple[list[str], Mapping[str, object]]]] = {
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
    from_states, values = _TRANSITIONS[verb]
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


# What is special to bulk replays: counts by subscription, a pace and an order, and pauses.
#
# What they share with other bulk actions is in ``bulk``; the work itself is done by ``requeue``.

MOST_PARTS: Final = 20
"""That are shown of a replay; it may have thousands."""


@dataclass(frozen=True, slots=True)
class Parts:
    """The parts of a replay, one for each subscription.

    Attributes:
        count: how many.
        largest: what the largest of them sends.
        longest: what of any is still to be requeued: it says when the replay ends.
    """

    count: int
    largest: int
    longest: int


def draft_replay(
    conn: Connection[Any],
    scope: DeliveryFilter,
    *,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool = False,
    actor: str,
) -> Replay:
    """Fix what a replay would send again, and count it; touches no delivery.

    Args:
        conn: inside a transaction; the caller commits.
        scope: which deliveries; without ``state`` those in the DLQ. Discarded ones are not
            eligible unless it says ``discarded=1``.
        reason: why; needed at the start at the latest.
        rate: deliveries per second to each subscription; None: as fast as they can be requeued.
        newest_first: what entered the DLQ, or was made, last is sent first; else the other way.
        actor: who drafts it.

    Returns:
        The draft, good for 15 minutes; ``eligible`` are in a state that can be sent again,
        of a subscription that was not removed, with a payload that was not erased, and do not
        wait to be replayed already. ``not_eligible`` says why the others are not.

    Raises:
        InvalidInputError: ``reason`` or ``rate_per_second``.
    """
    return draft(
        conn,
        Replay,
        _SQL.draft_replay,
        scope,
        actor=actor,
        reason=reason,
        rate=check_rate(rate),
        is_newest_first=newest_first,
        with_discarded=bool(scope.discarded),
    )


def list_parts(
    conn: Connection[Any], replay_id: UUID, *, limit: int = MOST_PARTS
) -> Sequence[ReplayPart]:
    """List what a replay sends to whom, the largest parts first."""
    with conn.cursor(row_factory=class_row(ReplayPart)) as cur:
        return cur.execute(_SQL.list_parts, {"id": replay_id, "limit": limit}).fetchall()


def measure_parts(conn: Connection[Any], replay_id: UUID) -> Parts:
    """Say how many parts a replay has, and how long they are."""
    with conn.cursor(row_factory=class_row(Parts)) as cur:
        return cur.execute(_SQL.measure_parts, {"id": replay_id}).fetchone() or Parts(0, 0, 0)


def start_replay(
    conn: Connection[Any],
    replay_id: UUID,
    *,
    actor: str,
    reason: str | None = None,
    rate: float | None = None,
    newest_first: bool | None = None,
    confirm: int | None = None,
) -> Replay:
    """Start a draft, as ``bulk.start`` does; pace and order are as drafted where None.

    Raises:
        InvalidInputError: ``rate_per_second``, besides those of ``bulk.start``.
    """
    return start(
        conn,
        Replay,
        replay_id,
        actor=actor,
        reason=reason,
        confirm=confirm,
        rate_per_second=check_rate(rate),
        is_newest_first=newest_first,
    )


def check_rate(rate: object) -> float | None:
    """Accept a rate, or none. InvalidInputError names ``rate_per_second``."""
    if rate is None:
        return None
    if isinstance(rate, bool) or not isinstance(rate, int | float):
        raise InvalidInputError("rate_per_second", "rate_per_second must be a number")
    if not (math.isfinite(rate) and 0 < rate <= FASTEST_REPLAY):
        raise InvalidInputError(
            "rate_per_second", f"rate_per_second must be above 0 and at most {FASTEST_REPLAY:.0f}"
        )
    return float(rate)


# What is special to bulk discards: which deliveries can be given up.
#
# What they share with other bulk actions is in ``bulk``; the work itself is done by ``giving_up``.

_MOST_RUNNING: Final = 20


def draft_discard(
    conn: Connection[Any], scope: DeliveryFilter, *, reason: str | None = None, actor: str
) -> Discard:
    """Fix what would be given up, and count it; touches no delivery.

    Args:
        conn: inside a transaction; the caller commits.
        scope: which deliveries; without ``state`` those in the DLQ.
        reason: why; needed at the start at the latest.
        actor: who drafts it.

    Returns:
        The draft, good for 15 minutes; ``eligible`` are those that nobody holds, nobody
        received and nobody gave up before.

    Raises:
        InvalidInputError: ``reason``.
    """
    return draft(conn, Discard, _SQL.draft_discard, scope, actor=actor, reason=reason)


def list_running(conn: Connection[Any]) -> Sequence[Discard]:
    """List the discards that are not finished yet, the oldest first."""
    query = sql.SQL(_SQL.list_running).format(columns=columns(Discard))
    with conn.cursor(row_factory=class_row(Discard)) as cur:
        return cur.execute(query, {"most": _MOST_RUNNING}).fetchall()


# The work of a bulk replay: its deliveries become due again, batch by batch.

_MOVES = load("deliveries.sql")
_PAGING = load("lists.sql")

LARGEST_BATCH: Final = 2000
"""Some 80 ms of work, for which a pause or a cancel waits."""


@dataclass(frozen=True, slots=True)
class Work:
    """What there is to do.

    Attributes:
        due_in: seconds until a batch is due, 0 or less for now; None: nothing is running.
        has_outcomes: requeued deliveries have moved since they were counted.
    """

    due_in: float | None
    has_outcomes: bool


@dataclass(frozen=True, slots=True)
class _Part:
    subscription_id: UUID
    last_at: datetime | None
    last_id: UUID | None


def read_work(conn: Connection[Any]) -> Work:
    """Look whether a batch is due."""
    with conn.cursor(row_factory=class_row(Work)) as cur:
        return cur.execute(_SQL.read_work).fetchone() or Work(None, has_outcomes=False)


def take_due(conn: Connection[Any]) -> Replay | None:
    """Lock a running replay whose next batch is due, in turn; None when there is none.

    Args:
        conn: inside a transaction, which holds the lock: no other worker makes this batch, and
            a pause or cancel waits for it.
    """
    query = sql.SQL(_SQL.take_due).format(columns=columns(Replay, "r"))
    with conn.cursor(row_factory=class_row(Replay)) as cur:
        return cur.execute(query).fetchone()


def requeue_batch(conn: Connection[Any], replay: Replay, limit: int | None = None) -> Replay:
    """Requeue the next batch of one subscription: moves, trail and counters in one statement.

    A row that has left its state since the draft, or cannot be sent any more, is passed over.

    Args:
        conn: inside the transaction of ``take_due``.
        replay: from ``take_due``; its stored scope alone says what is meant.
        limit: deliveries to requeue; None: as its rate has it.

    Returns:
        The replay after it: DONE when that was the last batch; as it was when no part is due,
        or when deliveries had to be set aside first.

    Raises:
        ConflictError: it is not running any more.
    """
    with conn.cursor(row_factory=class_row(_Part)) as cur:
        part = cur.execute(_SQL.next_part, {"replay_id": replay.id}).fetchone()
    if part is None:
        return replay
    of_part = {"replay_id": replay.id, "subscription_id": part.subscription_id}
    if conn.execute(_SQL.rewind_replay, of_part).rowcount:
        part = replace(part, last_at=None, last_id=None)
    limit = limit or _batch_size(replay)
    scope = DeliveryFilter.from_json(replay.filter)
    conditions, params = where(scope)
    stretch, _ = where(_stretch(scope))
    guard = unmoved_since_draft(Replay)
    picked = sql.SQL(_SQL.pick_to_replay).format(
        conditions=conditions,
        stretch=stretch,
        keyset=sql.SQL(_keyset(replay, part, scope)),
        order=sql.SQL(_order(replay, scope)),
        guard=guard,
    )
    params |= {
        **of_part,
        "key_at": part.last_at,
        "key_id": part.last_id,
        "actor": replay.started_by,
        "reason": replay.reason,
        "with_discarded": bool(scope.discarded),
        "limit": limit,
        "looks": max(limit, LARGEST_BATCH),
    }
    moves = sql.SQL(_MOVES.replay_moves).format(guard=guard)
    return run_batch(conn, replay, _SQL.requeue_batch, params, picked=picked, moves=moves)


def _batch_size(replay: Replay) -> int:
    """Give how many to requeue at once: about a second's worth."""
    if replay.rate_per_second is None:
        return LARGEST_BATCH
    return max(1, min(LARGEST_BATCH, int(replay.rate_per_second)))


def _stretch(scope: DeliveryFilter) -> DeliveryFilter:
    """Give what of a scope says where in its index it lies; the rest is judged row by row."""
    states = scope.state if scope.is_by_entry else ()
    return replace(
        DeliveryFilter(), id=scope.id, state=states, since=scope.since, until=scope.until
    )


def _keyset(replay: Replay, part: _Part, scope: DeliveryFilter) -> str:
    if part.last_id is None:
        return _PAGING.from_the_start
    if scope.is_by_entry:
        return _PAGING.entered_before if replay.is_newest_first else _PAGING.entered_after
    return _PAGING.older_than if replay.is_newest_first else _PAGING.newer_than


def _order(replay: Replay, scope: DeliveryFilter) -> str:
    if scope.is_by_entry:
        return _PAGING.last_entered_first if replay.is_newest_first else _PAGING.first_entered_first
    return _PAGING.newest_first if replay.is_newest_first else _PAGING.oldest_first


# The work of a bulk discard: its deliveries are given up, batch by batch.

BATCH: Final = 500


def is_any_running(conn: Connection[Any]) -> bool:
    """Tell whether there is a batch to make."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return bool(cur.execute(_SQL.is_any_running).fetchone())


def take_running(conn: Connection[Any]) -> Discard | None:
    """Lock a running discard, the oldest that nobody has in hand; None when there is none.

    Args:
        conn: inside a transaction, which holds the lock: nobody else makes this batch, and a
            cancel waits for it.
    """
    query = sql.SQL(_SQL.take_running).format(columns=columns(Discard))
    with conn.cursor(row_factory=class_row(Discard)) as cur:
        return cur.execute(query).fetchone()


def discard_batch(conn: Connection[Any], discard: Discard, limit: int = BATCH) -> Discard:
    """Give the next batch up: moves, trail rows and counters in one statement.

    A row that has left its state since the draft is passed over.

    Args:
        conn: inside a transaction; the caller commits.
        discard: a running one; its stored scope alone says what is meant.
        limit: deliveries to look at.

    Returns:
        The discard after it: DONE when that was the last batch. It is unchanged when deliveries
        had to be set aside first, or when only locked ones are left.

    Raises:
        ConflictError: it is not running any more.
    """
    conditions, params = where(DeliveryFilter.from_json(discard.filter))
    guard = unmoved_since_draft(Discard)
    picked = sql.SQL(_SQL.pick_to_discard).format(conditions=conditions, guard=guard)
    moves = sql.SQL(_MOVES.discard_moves).format(guard=guard)
    params |= {"discard_id": discard.id, "limit": limit}
    params |= given_up(discard.started_by, discard.reason)
    conn.execute(_SQL.rewind_discard, params)
    return run_batch(conn, discard, _SQL.discard_batch, params, picked=picked, moves=moves)


# What became of the deliveries that bulk replays requeued: counted, and acted on.
#
# A trigger notes each outcome in a table of its own; here they are added to their replays.

RECENT: Final = 50
"""Attempts that say whether it makes sense to go on."""

MOST_FAILED: Final = 40
"""Of those; with more a replay pauses itself."""

SHOWN: Final = 5
"""Failures that a replay names."""


def fold_outcomes(conn: Connection[Any]) -> None:
    """Add up what came of requeued deliveries since the last time.

    Args:
        conn: the caller commits.
    """
    conn.execute(_SQL.fold_outcomes, {"recent": RECENT, "shown": SHOWN})


def pause_failing(conn: Connection[Any], *, worker_id: str) -> list[tuple[UUID, str]]:
    """Pause running replays most of whose last attempts failed; give ids and reasons.

    Args:
        conn: the caller commits.
        worker_id: who says so in the log of actions.
    """
    params = {"recent": RECENT, "most": MOST_FAILED, "worker_id": worker_id}
    with conn.cursor(row_factory=tuple_row) as cur:
        rows = cur.execute(_SQL.pause_failing, params).fetchall()
    return [(UUID(id_), reason) for id_, reason in rows]
