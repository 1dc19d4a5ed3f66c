"""Leases: renewed before and while requests run, taken back when they run out."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, LiteralString
from uuid import UUID

import psycopg
from psycopg import Connection
from psycopg.pq import TransactionStatus
from psycopg.rows import class_row, dict_row, scalar_row

from fencepost.deliveries.models import Lease
from fencepost.store.queries import bigints, load, moments, texts, uuids
from fencepost.store.refused import is_about_no_row, note_refused, write_batch

_SQL = load("leases.sql")


@dataclass(frozen=True, slots=True)
class Attempted:
    """A delivery whose ATTEMPTED row is written: its request may leave, unless a flag says no.

    Attributes:
        id: the delivery.
        attempt_count: with this one.
        first_attempt_at: of this budget.
        now: the database's time of the row: the request's timestamp.
        is_repeat: an earlier try, whose answer was lost, had written the row. Nothing
            else of it is filled in: do not send, give the attempt back.
        is_locked: another session has the delivery locked, and no row was written. Nothing
            else of it is filled in: do not send, give the lease back.
        is_refused: as ``is_locked``, but the database refused the row. It is noted.
    """

    id: UUID
    attempt_count: int
    first_attempt_at: datetime
    now: datetime
    is_repeat: bool
    is_locked: bool = False
    is_refused: bool = False


def attempt_many(
    conn: Connection[Any],
    attempts: Sequence[tuple[Lease, str, int]],
    *,
    worker_id: str,
    lease: timedelta,
) -> dict[UUID, Attempted]:
    """Re-validate and renew leases, and count their attempts, just before the requests.

    Args:
        conn: the caller commits, and sends nothing before that.
        attempts: the leases, each with the masked URL and its configuration's version.
        worker_id: this process.
        lease: how long the leases last from now.

    Returns:
        The deliveries that may be sent. One that is missing was lost: the write was
        refused and noted, and nothing of it may leave.
    """

    def write(some: Sequence[tuple[Lease, str, int]]) -> list[Attempted]:
        params = {
            "worker_id": worker_id,
            "lease": lease,
            "ids": uuids(lease_.delivery_id for lease_, _, _ in some),
            "tokens": bigints(lease_.fencing_token for lease_, _, _ in some),
            "urls": texts(url for _, url, _ in some),
            "config_versions": bigints(version for _, _, version in some),
        }
        with conn.cursor(row_factory=class_row(Attempted), binary=True) as cur:
            return cur.execute(_SQL.attempt_many, params).fetchall()

    rows, refused = write_batch(conn, attempts, write)
    if refused:
        errors = {lease_.delivery_id: error for (lease_, _, _), error in refused}
        note_refused(conn, "attempt", errors)
        _, now = read_server_start(conn)
        rows += [Attempted(id_, 0, now, now, is_repeat=False, is_refused=True) for id_ in errors]
    return {row.id: row for row in rows}


def renew_many(
    conn: Connection[Any], leases: Sequence[Lease], *, worker_id: str, lease: timedelta
) -> frozenset[Lease]:
    """Extend leases from now; give those that are lost.

    A row that another statement has locked is neither renewed nor lost: the next beat
    looks again.
    """
    missed = _ask(conn, _SQL.renew_many, leases, worker_id=worker_id, lease=lease)
    return missed and _ask(conn, _SQL.list_lost, missed, worker_id=worker_id)


def _ask(
    conn: Connection[Any], query: LiteralString, leases: Collection[Lease], **params: object
) -> frozenset[Lease]:
    """Give the leases that a statement names."""
    params["ids"] = uuids(held.delivery_id for held in leases)
    params["tokens"] = bigints(held.fencing_token for held in leases)
    named = set(conn.execute(query, params).fetchall())
    return frozenset(held for held in leases if (held.delivery_id, held.fencing_token) in named)


@dataclass(frozen=True, slots=True)
class Reaped:
    """A delivery taken back from a worker that let its lease run out."""

    id: UUID
    current_state: str
    from_state: str
    holder: str
    reason: str | None


def reap_expired(
    conn: Connection[Any],
    *,
    worker_id: str,
    kept: Collection[Lease] = (),
    silence: timedelta = timedelta(),
    batch: int = 200,
) -> list[Reaped]:
    """Take expired leases back: due now, or dead when nothing is left to try.

    Args:
        conn: in autocommit, where rows that the database refuses are set aside; or in a
            transaction, which one of them ends.
        worker_id: the worker that reaps, for the trail.
        kept: its own leases that it still renews. One of them can run out all the same, while
            another session has the delivery locked.
        silence: the expired leases of other workers are taken back only when their last
            heartbeat is older than this.
        batch: how many at most; as many found means that there may be more.
    """

    def reap(only: Sequence[UUID] | None) -> list[Reaped]:
        params = {
            "worker_id": worker_id,
            "kept_ids": uuids(lease.delivery_id for lease in kept),
            "kept_tokens": bigints(lease.fencing_token for lease in kept),
            "silence": silence,
            "only": only if only is None else uuids(only),
            "batch": batch,
        }
        with conn.cursor(row_factory=class_row(Reaped)) as cur:
            return cur.execute(_SQL.reap_expired, params).fetchall()

    try:
        return reap(None)
    except psycopg.Error:
        if conn.info.transaction_status != TransactionStatus.IDLE:
            raise
    with conn.cursor(row_factory=scalar_row) as cur:
        expired = cur.execute(_SQL.list_expired).fetchall()
    reaped, refused = write_batch(conn, expired, reap)
    note_refused(conn, "reap", dict(refused))
    return reaped


def read_server_start(conn: Connection[Any]) -> tuple[datetime, datetime]:
    """Give when the server was started, and its time now."""
    row = conn.execute(_SQL.server_start).fetchone()
    assert row is not None  # noqa: S101 - a SELECT without FROM has one row
    return row[0], row[1]


# Claims: what is due and can start now is leased, a share of each subscription.

FIRST = UUID(int=0)
_SUSPECT = 2
"""The lane of suspects."""

_LATE = timedelta(seconds=1)
"""A subscription is behind when one of its deliveries has been due for this long."""

_SEARCHED_ROWS = 10_000
"""How many deliveries one search for live ones reads, over all its subscriptions."""


@dataclass(frozen=True, slots=True)
class LiveStart:
    """Where the live deliveries of a subscription begin, behind its backlog.

    Attributes:
        due_at: no live delivery is due earlier. None before the first search.
        position: the outbox position of the first live delivery, or None if none was found.
    """

    due_at: datetime | None = None
    position: int | None = None


@dataclass(frozen=True, slots=True)
class Claimed:
    """A delivery that this worker has just leased."""

    lease: Lease
    event_id: UUID
    event_type: str
    subscription_id: UUID
    attempt_count: int
    budget_start: int
    max_attempts: int
    first_attempt_at: datetime | None
    """Of this budget; None before its first attempt."""
    is_suspect: bool


@dataclass(frozen=True, slots=True)
class Room:
    """What a worker can start now.

    Attributes:
        slots: how many requests it could send at once.
        share: how many of them a subscription may take of which nothing is known.
        shares: how many those may take whose answers are known.
        held: what each subscription already has in flight here.
        waited: why and until when a subscription's deliveries last had to wait: ``slot``,
            ``rate`` or ``order``, and database time.
        slots_full_at: when all slots were last in use, database time; None: never.
        takes_replays: whether deliveries that a bulk replay has requeued may be among them.
        may_take_suspect: whether it holds none.
    """

    slots: int
    share: int
    shares: Mapping[UUID, int] = field(default_factory=dict)
    held: Mapping[UUID, int] = field(default_factory=dict)
    waited: Mapping[UUID, tuple[str, datetime]] = field(default_factory=dict)
    slots_full_at: datetime | None = None
    takes_replays: bool = True
    may_take_suspect: bool = True


@dataclass(frozen=True, slots=True)
class Claims:
    """What one claim found.

    Attributes:
        claimed: the leases taken.
        now: database time of the claim.
        visited: how many subscriptions with something waiting were looked at.
        cursor: where the next claim goes on: behind the last subscription that was
            served, when the slots ran out; ``FIRST`` when this one came to the end.
        kept_back: subscriptions with more to send that a limit over all workers or their
            order keeps back, and which: ``slot``, ``rate`` or ``order``.
        ready_in: seconds until a rate limit lets the next of them go; None: none waits for it.
        due_in: seconds until something of those looked at becomes due; None: nothing will.
        needed: how many subscriptions it took to fill the slots; None: they were not filled.
        behind: subscriptions of which an overdue delivery was taken. They may have a backlog.
    """

    claimed: tuple[Claimed, ...]
    now: datetime
    visited: int
    cursor: UUID
    kept_back: Mapping[UUID, str]
    ready_in: float | None
    due_in: float | None
    needed: int | None = None
    behind: frozenset[UUID] = frozenset()


def claim_due(
    conn: Connection[Any],
    *,
    worker_id: str,
    lease: timedelta,
    room: Room,
    cursor: UUID = FIRST,
    visits: int = 200,
    turn: int = 0,
    live: Mapping[UUID, LiveStart] | None = None,
) -> Claims:
    """Lease what is due and can start now, a share of each subscription.

    Args:
        conn: in autocommit, where rows that the database refuses are set aside; or in a
            transaction, which one of them ends.
        worker_id: unique to this process.
        lease: how long the leases last.
        room: what can be started.
        cursor: from the claim before; the scan goes on behind it.
        visits: how many subscriptions to look at, at most.
        turn: 0 to 4, drawn each time: who gets the odd slot, live ones or replays. Counted
            up, it would keep step with the cursor, and some would never have a turn.
        live: what ``find_live`` has found. These deliveries overtake their subscription's backlog.
    """
    live = live or {}
    known = list(room.held.keys() | room.shares.keys() | room.waited.keys() | live.keys())
    waits = [room.waited.get(id_, (None, None)) for id_ in known]
    starts = [live.get(id_) for id_ in known]
    params = {
        "worker_id": worker_id,
        "lease": lease,
        "late": _LATE,
        "cursor": cursor,
        "visits": visits,
        "turn": turn,
        "slots": room.slots,
        "share": room.share,
        "takes_replays": room.takes_replays,
        "suspects": int(room.may_take_suspect),
        "slots_full_at": room.slots_full_at,
        "known_subscriptions": uuids(known),
        "known_held": bigints(room.held.get(id_, 0) for id_ in known),
        "known_shares": bigints(room.shares.get(id_) for id_ in known),
        "known_waited_for": texts(reason for reason, _ in waits),
        "known_waited_at": moments(at for _, at in waits),
        "known_live_at": moments(start.due_at if start else None for start in starts),
        "known_live_positions": bigints(start.position if start else None for start in starts),
    }

    def claim(only: Sequence[UUID] | None) -> list[dict[str, Any]]:
        ids = None if only is None else uuids(only)
        with conn.cursor(row_factory=dict_row, binary=True) as cur:
            return cur.execute(_SQL.claim_due, {**params, "only": ids}).fetchall()

    try:
        return _claims(claim(None), worker_id, room, cursor, visits)
    except psycopg.Error as error:
        if is_about_no_row(conn, error) or conn.info.transaction_status != TransactionStatus.IDLE:
            raise
        picked: dict[UUID, UUID] = dict(claim(())[0]["picked"])
        if not picked:
            raise
    accepted = _set_aside_refused(conn, list(picked), claim)
    found = _claims(claim(accepted), worker_id, room, cursor, visits)
    # The refused rows have used their subscription's turn, and others may be due behind them.
    return replace(found, cursor=max(picked.values()), due_in=0.0)


def find_live(
    conn: Connection[Any], starts: Mapping[UUID, LiveStart], *, since: datetime
) -> dict[UUID, LiveStart]:
    """Search the backlogs of subscriptions for their first live delivery.

    Args:
        conn: is only read from.
        starts: for at least one subscription, the result of its previous search.
        since: events published before this database time are backlog.

    Returns:
        A result for each subscription that is still behind, and neither paused nor ordered.
    """
    params = {
        "subscriptions": uuids(starts),
        "starts": moments(start.due_at for start in starts.values()),
        "since": since,
        "late": _LATE,
        "rows": max(1, _SEARCHED_ROWS // len(starts)),
    }
    rows = conn.execute(_SQL.find_live, params)
    return {id_: LiveStart(due_at, position) for id_, due_at, position in rows}


def _set_aside_refused(
    conn: Connection[Any], ids: Sequence[UUID], claim: Callable[[Sequence[UUID]], object]
) -> list[UUID]:
    """Note the deliveries that cannot be claimed, and return the others.

    Each trial is rolled back, so that an error half-way leaves no lease that nobody knows of.
    """

    def try_out(some: Sequence[UUID]) -> Sequence[UUID]:
        with conn.transaction(force_rollback=True):
            claim(some)
            conn.execute("SET CONSTRAINTS ALL IMMEDIATE")
        return some

    accepted, refused = write_batch(conn, ids, try_out)
    note_refused(conn, "claim", dict(refused))
    return accepted


def _claims(
    rows: Sequence[Mapping[str, Any]], worker_id: str, room: Room, cursor: UUID, visits: int
) -> Claims:
    first = rows[0]
    taken = [row for row in rows if row["id"] is not None]
    needed = None
    if len(taken) == room.slots:
        # Whoever comes after the last one served is served first next time. A suspect is
        # looked for in all that were visited: it says nothing of whose turn it was.
        served = [row for row in taken if row["lane"] != _SUSPECT]
        last = max(served, key=lambda row: row["n"], default=None)
        following = cursor if last is None else last["subscription_id"]
        needed = 0 if last is None else last["n"]
    else:
        following = FIRST if first["visited"] < visits else first["last"]
    return Claims(
        claimed=tuple(_claimed(row, worker_id) for row in taken),
        now=first["now"],
        visited=first["visited"],
        cursor=following,
        kept_back=dict(zip(first["subscriptions"] or (), first["reasons"] or (), strict=True)),
        ready_in=first["ready_in"],
        due_in=first["due_in"],
        needed=needed,
        behind=frozenset(row["subscription_id"] for row in taken if row["is_late"]),
    )


def _claimed(row: Mapping[str, Any], worker_id: str) -> Claimed:
    return Claimed(
        lease=Lease(row["id"], worker_id, row["fencing_token"]),
        event_id=row["event_id"],
        event_type=row["event_type"],
        subscription_id=row["subscription_id"],
        attempt_count=row["attempt_count"],
        budget_start=row["budget_start"],
        max_attempts=row["max_attempts"],
        first_attempt_at=row["first_attempt_at"],
        is_suspect=row["lane"] == _SUSPECT,
    )


# What the requests of a batch are built from, still sealed.


@dataclass(frozen=True, slots=True)
class SealedPayload:
    """An event's payload as it is stored; ``sealed`` is None when it was erased."""

    event_id: UUID
    content_type: str
    is_erased: bool
    traceparent: str | None
    sealed: bytes | None = field(repr=False)


@dataclass(frozen=True, slots=True)
class SealedEndpoint:
    """A subscription as the sender needs it, its secrets newest first."""

    id: UUID
    endpoint_sealed: bytes = field(repr=False)
    endpoint_masked: str
    signature_scheme: str
    signature_header: str | None
    headers_sealed: bytes | None = field(repr=False)
    max_attempts: int
    backoff_base_seconds: float
    backoff_cap_seconds: float
    retry_preset: str | None
    retry_statuses: list[int]
    no_retry_statuses: list[int]
    is_paused: bool
    is_removed: bool
    config_version: int
    secret_ids: list[UUID]
    secrets_sealed: list[bytes] = field(repr=False)


def read_payloads(conn: Connection[Any], event_ids: Collection[UUID]) -> dict[UUID, SealedPayload]:
    """Read the payloads of these events, by event id."""
    with conn.cursor(row_factory=class_row(SealedPayload), binary=True) as cur:
        rows = cur.execute(_SQL.read_payloads, {"event_ids": uuids(event_ids)}).fetchall()
    return {row.event_id: row for row in rows}


def read_endpoints(
    conn: Connection[Any], subscription_ids: Collection[UUID]
) -> dict[UUID, SealedEndpoint]:
    """Read where and how these subscriptions want to be called, by subscription id."""
    with conn.cursor(row_factory=class_row(SealedEndpoint), binary=True) as cur:
        rows = cur.execute(
            _SQL.read_endpoints, {"subscription_ids": uuids(subscription_ids)}
        ).fetchall()
    return {row.id: row for row in rows}
