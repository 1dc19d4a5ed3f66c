"""Turning outbox rows into deliveries, and the notifications that wake an idle worker."""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import accumulate, takewhile
from operator import itemgetter
from typing import Any, Final, Literal, LiteralString, NamedTuple, cast
from uuid import UUID

from psycopg import Connection, sql
from psycopg.rows import TupleRow, args_row, scalar_row, tuple_row

from fencepost.events import is_test_event
from fencepost.models import Lease
from fencepost.store.history.events import RefsIndexUpdate, StoredRefs
from fencepost.store.queries import (
    encode_bigint_array,
    encode_bytea_array,
    encode_text_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
)
from fencepost.store.rows import fetch_one, fetch_value
from fencepost.store.sending.leases import ClaimedDelivery, FreeWorkerCapacity, SealedPayload

BUCKETS: Final = 64
"""Tenants are hashed into this many buckets, and one worker at a time writes a bucket's events."""

_SQL = load_named_statements("sending/fanout.sql", last_bucket=BUCKETS - 1)

MAX_BATCH_DELIVERIES_PER_TENANT: Final = 1000
"""The most deliveries of one tenant in a fan-out batch. New events wait for a batch to end."""
MAX_TENANTS_PER_BATCH: Final = 50

MAX_PREFETCHED_PAYLOAD_BYTES = 16 * 1024
"""The largest payload that is read together with its outbox row."""
MAX_BATCH_LARGE_PAYLOAD_BYTES = 2 * 1024 * 1024
"""The most bytes of larger payloads, which are read separately, in one fan-out batch."""

_FIRST_FENCING_TOKEN: Final = 1


class Share(NamedTuple):
    """The buckets that a worker reads: those that leave ``place`` when divided by ``workers``."""

    place: int
    workers: int

    def window(self, rows: int) -> int:
        """Return how many of the oldest outbox rows are searched for ``rows`` of this share."""
        return 2 * self.workers * rows


ALL_BUCKETS: Final = Share(0, 1)


@dataclass(slots=True)
class OutboxRow:
    """A committed event awaiting fan-out.

    Its payload is in ``payload``, or in ``stored`` if the producer encrypted it. A large payload is
    empty until ``load_large_payloads`` has read it.
    """

    id: int
    event_id: UUID
    event_type: str
    content_type: str
    size: int  # the payload's size in bytes
    tenant: str | None
    bucket: int
    created_at: datetime
    traceparent: str | None
    tracestate: str | None
    payload: bytes | None = field(repr=False)
    key_id: str | None
    stored: bytes | None = field(repr=False)
    may_compress: bool
    # JSON, parsed where it is sealed, which under a backlog is while the database writes.
    clear_refs: str | None = field(repr=False)
    sealed_refs: bytes | None = field(repr=False)
    is_keyed: bool  # the event has an idempotency key
    is_for_one: bool  # the event is addressed to one subscription
    was_refused: bool
    is_checked: bool  # the event's type has schema validation turned on
    must_match_schema: bool  # that validation is "refuse"
    may_be_filtered: bool  # a subscription of the event's tenant, or for all tenants, has a filter

    @property
    def must_load_payload(self) -> bool:
        """Whether the payload is large and has yet to be read, to encrypt it or for a filter."""
        if self.size <= MAX_PREFETCHED_PAYLOAD_BYTES or self.payload or self.stored:
            return False
        return self.payload is not None or self.may_be_filtered

    @property
    def refs(self) -> StoredRefs | None:
        """The event's references, if it has any."""
        if self.clear_refs is None and self.sealed_refs is None:
            return None
        clear = json.loads(self.clear_refs) if self.clear_refs else None
        return StoredRefs(self.event_id, clear, self.sealed_refs)


@dataclass(slots=True)
class NewlySealedPayload:
    """A payload encrypted at fan-out. ``mac`` fingerprints it if it has an idempotency key."""

    key_id: str
    sealed: bytes = field(repr=False)
    mac: bytes | None


def rows_within_delivery_limit(
    conn: Connection[Any], rows: Sequence[OutboxRow], *, max_deliveries: int
) -> list[OutboxRow]:
    """Return the oldest rows whose deliveries fit within the limit, but at least one row.

    Unless an ordered subscription for every tenant forbids reordering, each tenant is limited to
    ``MAX_BATCH_DELIVERIES_PER_TENANT`` deliveries, and tenants with few deliveries go first.
    """
    if len(rows) <= 1:
        return list(rows)
    delivery_counts = _count_matches_per_row(conn, rows)
    if any(row.tenant for row in rows) and not has_ordered_global_subscription(conn):
        rows = _interleave_rows_by_tenant(rows, delivery_counts)
    totals_within_limit = takewhile(
        lambda total: total <= max_deliveries, accumulate(delivery_counts[row.id] for row in rows)
    )
    count = sum(1 for _ in totals_within_limit)
    return sorted(rows_within_byte_limit(rows[: max(1, count)]), key=lambda row: row.id)


def rows_within_byte_limit(rows: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
    """Return the first rows whose large payloads may be read together, but at least one row."""
    totals = accumulate(row.size if row.must_load_payload else 0 for row in rows)
    count = sum(total <= MAX_BATCH_LARGE_PAYLOAD_BYTES for total in totals)
    return rows[: max(1, count)]


def load_large_payloads(conn: Connection[Any], rows: Sequence[OutboxRow]) -> Sequence[OutboxRow]:
    """Read the large payloads that the fan-out needs, and drop rows that another worker took."""
    large_rows = {row.event_id: row for row in rows if row.must_load_payload}
    if not large_rows:
        return rows
    taken_event_ids = set()  # events that another worker has fanned out since the rows were read
    for id_, payload, stored in fetch_all_with_raw_cursor(
        conn, _SQL.load_large_payloads, {"ids": encode_uuid_array(large_rows)}, tuple_row
    ):
        row = large_rows[id_]
        if row.payload is None:
            row.stored = stored
        elif payload is None:
            taken_event_ids.add(id_)
        else:
            row.payload = payload
    return [row for row in rows if row.event_id not in taken_event_ids]


def _count_matches_per_row(conn: Connection[Any], rows: Sequence[OutboxRow]) -> dict[int, int]:
    counts = {
        kind: count
        for kind, (count,) in _query_per_type_and_tenant(conn, _SQL.count_matches_per_row, rows)
    }
    counts_by_row: dict[int, int] = {}
    for row in rows:
        if row.is_for_one:
            counts_by_row[row.id] = 1
        else:
            counts_by_row[row.id] = counts.get((row.event_type, row.tenant), 0)
    return counts_by_row


def _query_per_type_and_tenant(
    conn: Connection[Any], query: LiteralString, rows: Sequence[OutboxRow]
) -> list[tuple[tuple[str, str | None], Sequence[Any]]]:
    """Run a query once per (event type, tenant), and pair each result row with that key."""
    newest_event_ids = {
        (row.event_type, row.tenant): row.event_id for row in rows if not row.is_for_one
    }
    keys = list(newest_event_ids)
    results = fetch_all_with_raw_cursor(
        conn, query, {"ids": encode_uuid_array(newest_event_ids.values())}, tuple_row
    )
    return [(keys[place - 1], rest) for place, *rest in results]


def _interleave_rows_by_tenant(
    rows: Sequence[OutboxRow], delivery_counts: dict[int, int]
) -> list[OutboxRow]:
    """Interleave tenants by running delivery count. The oldest row stays first, so none starves."""
    totals = Counter[str | None]()
    running_totals = {}
    for row in rows:
        is_first = row.tenant not in totals
        totals[row.tenant] += delivery_counts[row.id]
        if is_first or totals[row.tenant] <= MAX_BATCH_DELIVERIES_PER_TENANT:
            running_totals[row.id] = totals[row.tenant]
    later_rows = (row for row in rows[1:] if row.id in running_totals)
    return [rows[0], *sorted(later_rows, key=lambda row: running_totals[row.id])]


def has_ordered_global_subscription(conn: Connection[Any]) -> bool:
    """Return whether an ordered subscription for all tenants forbids reordering their events."""
    return conn.execute(_SQL.has_ordered_global_subscription).fetchone() == (True,)


def join_sharing(conn: Connection[Any], worker_id: str, *, duration: timedelta) -> Share:
    """Count a worker among those that share the buckets for a while, and return its share."""
    params = {"worker_id": worker_id, "duration": duration}
    return fetch_one(conn, Share, _SQL.join_sharing, params) or ALL_BUCKETS


def leave_sharing(conn: Connection[Any], worker_id: str) -> None:
    """Give a worker's share back to the others."""
    conn.execute(_SQL.leave_sharing, {"worker_id": worker_id})


def read_outbox(
    conn: Connection[Any],
    max_rows: int,
    *,
    share: Share = ALL_BUCKETS,
    max_bytes: int | None = None,
) -> list[OutboxRow]:
    """Return the oldest outbox rows of a share's window, except those set aside after an error.

    A payload above ``max_bytes`` is left for ``load_large_payloads``.
    """
    params = {
        "batch": max_rows,
        "window": share.window(max_rows),
        "max_bytes": max_bytes,
        **share._asdict(),
    }
    return fetch_all_with_raw_cursor(conn, _SQL.read_outbox, params, args_row(OutboxRow))


def replace_locked_rows(
    conn: Connection[Any], rows: Sequence[OutboxRow], *, share: Share
) -> list[OutboxRow] | None:
    """Return a batch in which later rows replace those that another session has locked.

    Return None while another worker writes a bucket of the share, since its rows are locked too.
    """
    params = {"known": encode_bigint_array(row.id for row in rows), **share._asdict()}
    ((ids,),) = fetch_all_with_raw_cursor(conn, _SQL.find_unlocked_rows, params, tuple_row)
    if ids is None:
        return None
    params = {"ids": encode_bigint_array(ids), "max_bytes": MAX_PREFETCHED_PAYLOAD_BYTES}
    return fetch_all_with_raw_cursor(conn, _SQL.read_outbox_rows, params, args_row(OutboxRow))


def add_rows_of_next_tenants(
    conn: Connection[Any],
    oldest: Sequence[OutboxRow],
    *,
    after: str,
    batch: int,
    ahead: int,
    share: Share,
) -> tuple[list[OutboxRow], list[OutboxRow], str]:
    """Add the oldest outbox rows of the next tenants, so one tenant's burst cannot delay them.

    Each tenant is brought up to an equal part of ``batch`` rows. Return all those rows in
    publishing order; the ``ahead`` oldest of the others, in any order; and the tenant to pass as
    ``after`` in the next call. Pass "" in the first call.
    """
    params = {
        "after": after,
        "max_tenants": MAX_TENANTS_PER_BATCH,
        "known": encode_bigint_array(row.id for row in oldest),
        "known_tenants": len({row.tenant for row in oldest}),
        "batch": batch,
        "ahead": ahead,
        "window": share.window(ahead),
        "max_bytes": MAX_PREFETCHED_PAYLOAD_BYTES,
        **share._asdict(),
    }
    results = fetch_all_with_raw_cursor(conn, _SQL.add_rows_of_next_tenants, params, tuple_row)
    rows = list(oldest)
    later = []
    for _, is_turn, id_, *columns in results:
        if is_turn:
            rows.append(OutboxRow(id_, *columns))
        elif id_ is not None:
            later.append(OutboxRow(id_, *columns))
    return sorted(rows, key=lambda row: row.id), later, results[0][0]


class SubscriptionFilter(NamedTuple):
    """A subscription's filter, and the tenant that owns the subscription."""

    subscription_id: UUID
    tenant: str | None
    text: str


class FilteredOutEvent(NamedTuple):
    """An event that a subscription's filter rejected, and the condition that was false."""

    event_id: UUID
    subscription_id: UUID
    condition: str


def list_filters_by_event(
    conn: Connection[Any], rows: Sequence[OutboxRow]
) -> list[tuple[OutboxRow, list[SubscriptionFilter]]]:
    """Return the events that match a subscription with a filter, each with those filters."""
    filters = defaultdict(list)
    for kind, columns in _query_per_type_and_tenant(conn, _SQL.list_filters_by_event, rows):
        filters[kind].append(SubscriptionFilter(*columns))
    return [
        (row, event_filters)
        for row in rows
        if (event_filters := filters.get((row.event_type, row.tenant)))
    ]


@dataclass(frozen=True, slots=True)
class FanOutLeaseLimits:
    """How many of a fan-out's new deliveries the worker may lease at once.

    The worker cannot claim while its fan-out takes leases. To keep that wait short, ``is_bounded``
    limits the fan-out to ``MAX_BATCH_DELIVERIES_PER_TENANT`` deliveries.
    """

    room: FreeWorkerCapacity
    lease: timedelta = timedelta()
    environment: str | None = None
    is_bounded: bool = True

    def sql_params(self, events: int) -> dict[str, object]:
        """Return the leasing arguments of the SQL function ``webhook_fan_out``."""
        capacity = self.room
        rooms = dict(capacity.shares)
        for id_, open_requests in capacity.open_requests.items():
            rooms[id_] = rooms.get(id_, capacity.share) - open_requests
        # An event makes at most one delivery for a subscription, so more room changes nothing.
        if events <= capacity.share:
            rooms = {id_: room for id_, room in rooms.items() if room < events}
        return {
            "max_deliveries": MAX_BATCH_DELIVERIES_PER_TENANT if self.is_bounded else None,
            "lease": self.lease,
            "environment": self.environment,
            "slots": capacity.slots,
            "room": capacity.share,
            "subscriptions": encode_uuid_array(rooms),
            "rooms": encode_bigint_array(rooms.values()),
            "tenant_room": capacity.slots if capacity.tenant_room is None else capacity.tenant_room,
            "tenants": encode_text_array(capacity.tenant_rooms),
            "tenant_rooms": encode_bigint_array(capacity.tenant_rooms.values()),
        }


FAN_OUT_WITHOUT_LEASING: Final = FanOutLeaseLimits(
    FreeWorkerCapacity(slots=0, share=0), is_bounded=False
)


@dataclass(slots=True)
class FanOutResult:
    """The result of ``fan_out``.

    Nothing was written if another worker has ``taken`` one of the events or of their buckets,
    another transaction has ``locked`` an outbox row, or the deliveries would be ``too_many``.
    """

    last_silent: int | None  # the id of the last transaction that left NOTIFY to another producer
    outcome: Literal["done", "taken", "locked", "too_many"]
    deliveries: int
    now: datetime
    claimed: list[ClaimedDelivery] = field(default_factory=list)
    payloads: dict[UUID, SealedPayload] = field(default_factory=dict)
    endpoint_versions: dict[UUID, str] = field(default_factory=dict)


def fan_out(
    conn: Connection[Any],
    rows: Sequence[tuple[OutboxRow, NewlySealedPayload | None]],
    *,
    worker_id: str,
    refs: RefsIndexUpdate | None = None,
    filtered: Sequence[FilteredOutEvent] = (),
    leasing: FanOutLeaseLimits = FAN_OUT_WITHOUT_LEASING,
) -> FanOutResult:
    """Turn outbox rows into deliveries, and lease the deliveries that can be sent at once.

    ``rows`` are in publishing order, and each plaintext row is paired with its encrypted payload.
    If anything is leased, the commit is asynchronous: recording the attempts makes it durable.
    A batch with a test leases nothing, because only the claim counts the tests in flight.
    """
    if any(row.is_for_one and is_test_event(row.event_type) for row, _ in rows):
        leasing = replace(leasing, room=FAN_OUT_WITHOUT_LEASING.room)
    params = {
        "worker_id": worker_id,
        "buckets": encode_bigint_array(sorted({row.bucket for row, _ in rows})),
        "event_ids": encode_uuid_array(row.event_id for row, _ in rows),
        "positions": encode_bigint_array(row.id for row, _ in rows),
        "key_ids": encode_text_array((sealed or row).key_id for row, sealed in rows),
        "payloads": encode_bytea_array(sealed.sealed if sealed else None for _, sealed in rows),
        "macs": encode_bytea_array(sealed.mac if sealed else None for _, sealed in rows),
        **(refs or RefsIndexUpdate()).sql_params(),
        "checked": encode_uuid_array(row.event_id for row, _ in rows if row.is_checked),
        "filtered_events": encode_uuid_array(one.event_id for one in filtered),
        "filtered_subscriptions": encode_uuid_array(one.subscription_id for one in filtered),
        "conditions": encode_text_array(one.condition for one in filtered),
        **leasing.sql_params(len(rows)),
    }
    (result,) = fetch_all_with_raw_cursor(conn, _SQL.fan_out, params, tuple_row)
    return _parse_fan_out_result(rows, result, worker_id)


def _parse_fan_out_result(
    rows: Sequence[tuple[OutboxRow, NewlySealedPayload | None]],
    result: TupleRow,
    worker_id: str,
) -> FanOutResult:
    """Parse the result of ``fan_out``: the totals, and an array for each column of the leases."""
    fan_out_result = FanOutResult(*result[:4])
    leases = sorted(zip(*result[4:-1], strict=True), key=itemgetter(0)) if result[4] else ()
    for place, id_, subscription, attempts, has_tenant, version in leases:
        row, sealed = rows[place - 1]
        tenant = row.tenant if has_tenant else None
        lease = Lease(id_, worker_id, _FIRST_FENCING_TOKEN)
        fan_out_result.claimed.append(
            ClaimedDelivery(
                lease, row.event_id, row.event_type, subscription, 0, 0, attempts, None,
                is_suspect=False, tenant=tenant,
            )
        )  # fmt: skip
        fan_out_result.endpoint_versions[subscription] = version
        fan_out_result.payloads[row.event_id] = _to_sealed_payload(row, sealed)
    return fan_out_result


def _to_sealed_payload(row: OutboxRow, sealed: NewlySealedPayload | None) -> SealedPayload:
    payload = SealedPayload(
        row.event_id,
        row.content_type,
        is_erased=False,
        traceparent=row.traceparent,
        tracestate=row.tracestate,
        sealed=row.stored or None,
        size=0 if row.stored is None else row.size,
        must_match_schema=row.must_match_schema,
    )
    if sealed is not None:
        payload.sealed = b""
        payload.size = row.size
        payload.opened = row.payload
    return payload


# NOTIFY from producers: OutboxPollScheduler in worker/sending/fanout.py explains the protocol


@dataclass(frozen=True, slots=True)
class OutboxPollResult:
    """One poll of the outbox, from a single snapshot."""

    span: int  # how many ids lie from the oldest event to fan out to the newest, or 0 if none waits
    is_marked: bool  # an idle worker has asked producers to NOTIFY it
    oldest_running: int  # all transactions with a lower id ended before this poll
    # The id of the last producer's transaction that skipped NOTIFY because another was notifying.
    last_silent: int | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether there are events to fan out."""
        return self.span > 0


def poll_outbox(conn: Connection[Any]) -> OutboxPollResult:
    """Return whether events await fan-out, and the state of the producers' notifications."""
    return cast("OutboxPollResult", fetch_one(conn, OutboxPollResult, _SQL.poll_outbox))


def ask_producers_to_notify(conn: Connection[Any], *, seconds: int) -> int:
    """Ask producers to NOTIFY for the next ``seconds``, and return a new transaction id.

    Only a producer with a lower transaction id can have missed the request.
    """
    return cast("int", fetch_value(conn, _SQL.ask_producers_to_notify, {"seconds": seconds}))


def ask_producers_to_keep_notifying(conn: Connection[Any], *, seconds: int) -> None:
    """Ask producers to keep sending NOTIFY for the next ``seconds``."""
    conn.execute(_SQL.ask_producers_to_keep_notifying, {"seconds": seconds})


def ask_producers_not_to_notify(conn: Connection[Any]) -> None:
    """Tell producers to stop sending NOTIFY."""
    conn.execute(_SQL.ask_producers_not_to_notify)


def send_test_pg_notify(conn: Connection[Any]) -> None:
    """Send a test NOTIFY on the channel that producers use."""
    conn.execute(_SQL.send_test_pg_notify)


def listen_for_notifications(conn: Connection[Any]) -> None:
    """LISTEN for producers' notifications. The connection must not go through a pooler."""
    with conn.cursor(row_factory=scalar_row) as cur:
        name = cast("str", cur.execute(_SQL.read_notify_channel_name).fetchone())
        cur.execute(sql.SQL("LISTEN {}").format(sql.Identifier(name)))


def stop_listening(conn: Connection[Any]) -> None:
    """Stop listening for producers' notifications."""
    conn.execute("UNLISTEN *")


def correct_future_times(conn: Connection[Any]) -> None:
    """Move back the times of edits that were made while the database's clock was fast."""
    conn.execute(_SQL.correct_future_times)
