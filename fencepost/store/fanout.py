"""Turning outbox rows into deliveries, and the notifications that wake an idle worker."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import accumulate, takewhile
from typing import Any, Final, Literal, NamedTuple, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import class_row, scalar_row, tuple_row

from fencepost.models import Lease
from fencepost.store.connections import GIVE_WAY
from fencepost.store.environment import IS_OURS
from fencepost.store.leases import Claimed, Room, SealedPayload
from fencepost.store.queries import bigints, bools, byteas, load, run, texts, uuids

_SQL = load("fanout.sql")
MATCHES: Final = _SQL.matches.format(routing=_SQL.routing, takes_kind=_SQL.takes_kind)
_NOT_HELD: Final = _SQL.is_not_held.format(tenant="o.tenant")
_PARTS: Final = {
    "matches": MATCHES,
    "recipients": _SQL.recipients.format(routing=_SQL.routing),
    "pairs": _SQL.pairs,
    "past_held": _SQL.past_held,
    "in_outbox": _SQL.waiting.format(
        outbox="webhook_outbox",
        may_have_refs="false",
        is_not_held=_SQL.is_not_held.format(tenant="NULL::text"),
    ),
    "in_tenant_outbox": _SQL.waiting.format(
        outbox="webhook_tenant_outbox", may_have_refs="true", is_not_held=_NOT_HELD
    ),
}
_FAN_OUT_AND_LEASE: Final = _SQL.fan_out_and_lease.format(is_our_environment=IS_OURS)
_LOOK = _SQL.look.format(is_not_held=_NOT_HELD)
_COUNT_MATCHES = _SQL.count_matches.format(**_PARTS)
_LIST_FILTERS = _SQL.list_filters.format(**_PARTS)
_LOCK_OUTBOX = _SQL.lock_outbox.format(**_PARTS)
_LOCK_TURNS = _SQL.lock_turns.format(**_PARTS)
_FAN_OUT = _SQL.fan_out.format(**_PARTS)

TENANT_SHARE: Final = 1000
"""Deliveries of one tenant in a batch. Events that arrive during a batch wait for it to end."""
TENANTS_PER_TURN: Final = 50

LOCKED_BYTES, BATCH_BYTES = 16 * 1024, 2 * 1024 * 1024
"""The largest plaintext that is read with its lock, and how much of larger ones a batch reads."""

_RECENT_SHARES: Final = 64
"""Grown shares passed with each event. The others count as new, and the claim takes the rest."""


@dataclass(frozen=True, slots=True)
class OutboxRow:
    """A committed event awaiting fan-out. ``payload`` is None if the producer encrypted it."""

    id: int
    event_id: UUID
    payload: bytes | None = field(repr=False)
    event_type: str
    content_type: str
    is_keyed: bool  # has an idempotency key
    was_refused: bool = False
    tenant: str | None = None
    is_for_one: bool = False  # names its subscription
    has_refs: bool = False
    is_checked: bool = False  # its type asks for a schema check
    may_be_filtered: bool = False  # some subscription has a filter
    size: int = 0  # of its payload

    @property
    def is_plain(self) -> bool:
        """Whether the database can fan it out without the worker's help."""
        return self.payload is None and not (self.was_refused or self.has_refs or self.is_checked)


@dataclass(frozen=True, slots=True)
class Sealed:
    """A payload encrypted at fan-out. ``mac`` fingerprints it if it has an idempotency key."""

    key_id: str
    sealed: bytes = field(repr=False)
    mac: bytes | None


def within(conn: Connection[Any], rows: Sequence[OutboxRow], *, most: int) -> list[OutboxRow]:
    """Return the oldest rows that yield at most ``most`` deliveries, but at least one row.

    Where order allows, each tenant gets a share, and those with few deliveries go first.
    """
    if len(rows) <= 1:
        return list(rows)
    sizes = _count_deliveries(conn, rows)
    if any(row.tenant for row in rows) and not _keeps_one_order(conn):
        rows = _in_turn(rows, sizes)
    fitting = takewhile(lambda total: total <= most, accumulate(sizes[row.id] for row in rows))
    read = accumulate(row.size if _is_large_and_read(row) else 0 for row in rows)
    count = min(sum(1 for _ in fitting), sum(total <= BATCH_BYTES for total in read))
    return sorted(rows[: max(1, count)], key=lambda row: row.id)


def _is_large_and_read(row: OutboxRow) -> bool:
    return row.size > LOCKED_BYTES and (row.payload is not None or row.may_be_filtered)


def with_plaintexts(conn: Connection[Any], rows: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
    """Return the rows with the plaintexts that were too large to be read with their locks."""
    if not (ids := [row.id for row in rows if row.payload == b"" and row.size]):
        return rows
    found = run(conn, _SQL.read_plaintexts, {"ids": bigints(ids)}, tuple_row)
    read: dict[int, bytes] = dict(found)
    return [replace(row, payload=read[row.id]) if row.id in read else row for row in rows]


def _count_deliveries(conn: Connection[Any], rows: Sequence[OutboxRow]) -> dict[int, int]:
    counts = {(type_, tenant): n for type_, tenant, n in conn.execute(_COUNT_MATCHES, _pairs(rows))}
    return {row.id: 1 if row.is_for_one else counts[row.event_type, row.tenant] for row in rows}


def _pairs(rows: Sequence[OutboxRow]) -> dict[str, object]:
    pairs = {(row.event_type, row.tenant) for row in rows}
    return {
        "types": texts(type_ for type_, _ in pairs),
        "tenants": texts(tenant for _, tenant in pairs),
    }


def _in_turn(rows: Sequence[OutboxRow], sizes: dict[int, int]) -> list[OutboxRow]:
    """Sort each tenant's share by its running total. The oldest row stays first, so none starve."""
    totals = Counter[str | None]()
    turns = {}
    for row in rows:
        is_first = row.tenant not in totals
        totals[row.tenant] += sizes[row.id]
        if is_first or totals[row.tenant] <= TENANT_SHARE:
            turns[row.id] = totals[row.tenant]
    others = (row for row in rows[1:] if row.id in turns)
    return [rows[0], *sorted(others, key=lambda row: turns[row.id])]


def _keeps_one_order(conn: Connection[Any]) -> bool:
    """Return whether an ordered subscription for every tenant forbids one to overtake another."""
    return conn.execute(_SQL.keeps_one_order).fetchone() == (True,)


def take_fan_out(conn: Connection[Any]) -> bool:
    """Take the fan-out lock for this transaction. Return False if another worker holds it."""
    row = conn.execute(_SQL.take_fan_out.format(give_way=GIVE_WAY)).fetchone()
    return row is not None and bool(row[0])


def lock_outbox(
    conn: Connection[Any], batch: int, *, most_bytes: int | None = None
) -> list[OutboxRow]:
    """Lock the oldest outbox rows that are neither locked nor set aside.

    A plaintext above ``most_bytes`` is left for ``with_plaintexts``.
    """
    with conn.cursor(row_factory=class_row(OutboxRow)) as cur:
        return cur.execute(_LOCK_OUTBOX, {"batch": batch, "most_bytes": most_bytes}).fetchall()


def add_turns(
    conn: Connection[Any], locked: list[OutboxRow], *, after: str, most_bytes: int | None = None
) -> tuple[list[OutboxRow], str]:
    """Lock about as many rows again, shared among the next waiting tenants, so they pass a burst.

    Return all rows in publishing order, and ``after`` for the next call. It starts out empty.
    """
    found = conn.execute(_SQL.waiting_tenants, {"after": after, "most": TENANTS_PER_TURN})
    tenants = [tenant for (tenant,) in found]
    if not tenants or _keeps_one_order(conn):
        return locked, ""
    params = {
        "tenants": texts(tenants),
        "each": max(1, len(locked) // len(tenants)),
        "most_bytes": most_bytes,
        "locked": bigints(row.id for row in locked),
    }
    with conn.cursor(row_factory=class_row(OutboxRow)) as cur:
        rows = sorted([*locked, *cur.execute(_LOCK_TURNS, params)], key=lambda row: row.id)
    return rows, tenants[-1] if len(tenants) == TENANTS_PER_TURN else ""


class Filter(NamedTuple):
    """A subscription's filter, and the tenant that owns the subscription."""

    subscription_id: UUID
    tenant: str | None
    text: str


class Filtered(NamedTuple):
    """An event that a subscription does not get, and the condition that was false."""

    event_id: UUID
    subscription_id: UUID
    condition: str


def list_filters(
    conn: Connection[Any], rows: Sequence[OutboxRow]
) -> list[tuple[OutboxRow, list[Filter]]]:
    """Return the events that match a subscription with a filter, each with those filters."""
    filters = defaultdict(list)
    for type_, tenant, *one in conn.execute(_LIST_FILTERS, _pairs(rows)):
        if one[-1] is not None:
            filters[type_, tenant].append(Filter(*one))
    return [(row, found) for row in rows if (found := filters.get((row.event_type, row.tenant)))]


def read_subjects(
    conn: Connection[Any], are_read: Mapping[UUID, bool]
) -> dict[UUID, tuple[datetime, bytes | None]]:
    """Return when each event was published, and its sealed payload where ``are_read`` asks."""
    params = {"ids": uuids(are_read), "are_read": bools(are_read.values())}
    return {
        id_: (at, sealed) for id_, at, sealed in run(conn, _SQL.read_subjects, params, tuple_row)
    }


def fan_out(
    conn: Connection[Any],
    rows: Sequence[tuple[OutboxRow, Sealed | None]],
    *,
    worker_id: str,
    filtered: Sequence[Filtered] = (),
) -> int:
    """Turn outbox rows locked by this transaction into deliveries, and return how many.

    Each plaintext row comes paired with its encrypted payload.
    """
    params = _pairs([row for row, _ in rows]) | {
        "worker_id": worker_id,
        "outbox_ids": bigints(row.id for row, _ in rows),
        "key_ids": texts(sealed.key_id if sealed else None for _, sealed in rows),
        "sealed": byteas(sealed.sealed if sealed else None for _, sealed in rows),
        "macs": byteas(sealed.mac if sealed else None for _, sealed in rows),
        "filtered_events": uuids(one.event_id for one in filtered),
        "filtered_subscriptions": uuids(one.subscription_id for one in filtered),
        "conditions": texts(one.condition for one in filtered),
    }
    row = conn.execute(_FAN_OUT, params).fetchone()
    return 0 if row is None else int(row[1])


@dataclass(slots=True)
class Direct:
    """The result of ``fan_out_and_lease``. Nothing was written unless it is ``done``."""

    last_silent: int | None  # as in Look
    outcome: Literal["done", "locked", "declined"]
    events: int
    newest: int | None  # the highest outbox id
    deliveries: int
    now: datetime
    claimed: list[Claimed] = field(default_factory=list)
    payloads: dict[UUID, SealedPayload] = field(default_factory=dict)
    endpoint_versions: dict[UUID, str] = field(default_factory=dict)


def fan_out_and_lease(
    conn: Connection[Any],
    *,
    worker_id: str,
    lease: timedelta,
    room: Room,
    batch: int,
    environment: str | None = None,
) -> Direct:
    """Empty the outbox, and lease what no pause, limit, order or backlog holds back.

    It declines unless all events are plain, fewer than ``batch``, meet no filter and fit one
    tenant's share. The commit of leases is asynchronous: recording their attempts makes it durable.
    """
    rooms = {id_: share for id_, share in room.shares.items() if share < room.share}
    rooms.update(list(room.shares.items())[-_RECENT_SHARES:])
    rooms |= {id_: room.shares.get(id_, room.share) - held for id_, held in room.held.items()}
    params = {
        "worker_id": worker_id,
        "lease": lease,
        "environment": environment,
        "most_events": batch,
        "most_deliveries": TENANT_SHARE,
        "slots": room.slots,
        "room": room.share,
        "subscriptions": uuids(rooms),
        "rooms": bigints(rooms.values()),
        "tenant_room": room.slots if room.tenant_room is None else room.tenant_room,
        "tenants": texts(room.tenant_rooms),
        "tenant_rooms": bigints(room.tenant_rooms.values()),
    }
    rows = run(conn, _FAN_OUT_AND_LEASE, params, tuple_row)
    direct = Direct(*rows[0][:6])
    for row in rows:
        id_, token, event, type_, to, attempts, tenant, version, content, trace, sealed = row[6:]
        if id_ is None:
            break
        held = Lease(id_, worker_id, token)
        direct.claimed.append(
            Claimed(held, event, type_, to, 0, 0, attempts, None, is_suspect=False, tenant=tenant)
        )
        direct.endpoint_versions[to] = version
        if sealed is not None:
            direct.payloads[event] = SealedPayload(
                event, content, is_erased=False, traceparent=trace, sealed=sealed
            )
    return direct


# Notifications: see IdleWait in worker/fanout.py for the protocol


@dataclass(frozen=True, slots=True)
class Look:
    """One poll of the outbox, from a single snapshot."""

    is_waiting: bool  # there are events to fan out
    is_marked: bool  # a worker has set the sleep mark
    oldest_running: int  # every transaction with a lower id has ended, and its result was visible
    last_silent: int | None = None  # the last transaction that left the notifying to another


def look(conn: Connection[Any]) -> Look:
    """Poll the outbox."""
    with conn.cursor(row_factory=class_row(Look)) as cur:
        return cast("Look", cur.execute(_LOOK).fetchone())


def fall_asleep(conn: Connection[Any], *, seconds: int) -> int:
    """Set the sleep mark. Return a transaction id above that of any producer that missed it."""
    with conn.cursor(row_factory=scalar_row) as cur:
        return cast("int", cur.execute(_SQL.fall_asleep, {"seconds": seconds}).fetchone())


def stay_asleep(conn: Connection[Any], *, seconds: int) -> None:
    """Renew the sleep mark."""
    conn.execute(_SQL.stay_asleep, {"seconds": seconds})


def wake_up(conn: Connection[Any]) -> None:
    """Clear the sleep mark, so that producers stop notifying."""
    conn.execute(_SQL.wake_up)


def ring(conn: Connection[Any]) -> None:
    """Send a test notification."""
    conn.execute(_SQL.ring)


def listen(conn: Connection[Any]) -> None:
    """Listen for notifications. The connection must not go through a pooler."""
    with conn.cursor(row_factory=scalar_row) as cur:
        name = cast("str", cur.execute(_SQL.bell).fetchone())
        cur.execute(sql.SQL("LISTEN {}").format(sql.Identifier(name)))


def unlisten(conn: Connection[Any]) -> None:
    """Stop listening."""
    conn.execute("UNLISTEN *")
