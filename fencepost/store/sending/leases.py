"""Leases: claiming deliveries, recording attempts, renewing and reaping.

In autocommit, a row that the database refuses is set aside and the rest of the claim succeeds. In a
transaction, one such row fails the whole claim. The dataclasses that are built for every delivery
are not frozen, because frozen ones are slow to build.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from functools import partial
from random import Random
from typing import Any, LiteralString, NamedTuple, cast
from uuid import UUID

import psycopg
from psycopg import Connection, RawCursor
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow, args_row, class_row, dict_row, tuple_row

from fencepost.deliveries import crashes
from fencepost.deliveries.retry import RetryPolicy
from fencepost.events import is_test_event
from fencepost.models import Lease
from fencepost.store.queries import (
    encode_bigint_array,
    encode_float_array,
    encode_jsonb_array,
    encode_text_array,
    encode_timestamp_array,
    encode_uuid_array,
    fetch_all_with_raw_cursor,
    load_named_statements,
    to_raw_cursor_args,
)
from fencepost.store.sending.refused_rows import (
    is_server_or_network_error,
    is_transient_error,
    record_database_refusals,
    write_batch_bisecting,
)
from fencepost.subscriptions.options import SendingOptions

_SQL = load_named_statements(
    "sending/leases.sql",
    option_columns=", ".join(f"s.{each.name}" for each in fields(SendingOptions)),
)
_CLAIM_SQL = _SQL.claim_due_deliveries.format(
    visit_ctes=_SQL.visit_ctes_without_tenants,
    allowance_ctes=_SQL.allowance_ctes_without_tenants,
    summary_ctes=_SQL.summary_ctes_without_tenants,
    force_key_lookup="",
)
_CLAIM_WITH_TENANTS_SQL = _SQL.claim_due_deliveries.format(
    visit_ctes=_SQL.visit_ctes_with_tenants,
    allowance_ctes=_SQL.allowance_ctes_with_tenants,
    summary_ctes=_SQL.summary_ctes_with_tenants,
    # OFFSET 0 forces lookups by key. Otherwise each claim could hash-join all the subscriptions.
    force_key_lookup="OFFSET 0",
)

SubscriptionOrTenantId = UUID | str
"""The id of a subscription (a UUID) or of a tenant (a string). Claims serve these in turns."""

INITIAL_CLAIM_CURSOR = UUID(int=0)
_MAX_UUID = UUID(int=2**128 - 1)

DELIVERY_OVERDUE_AFTER = timedelta(seconds=1)
"""A subscription is behind when one of its deliveries has been due for this long."""

_MAX_SUBS_PER_TENANT_TURN = 16
"""How many of a tenant's subscriptions with due deliveries one claim visits. A short turn has
half as many: other tenants are waiting, and each endpoint must be read and decrypted."""

_UNLIMITED_SUBS_PER_TURN = 2**31 - 1
"""Replaces ``_MAX_SUBS_PER_TENANT_TURN`` when a claim that leased nothing is repeated."""

_MAX_IDLE_SUBS_SKIPPED = 32
"""A claim skips this many of a tenant's subscriptions with nothing due, then goes by due time."""

_FIRST_LIVE_SCAN_LIMIT = 10_000
"""The most deliveries that ``find_first_live_positions`` reads, over all its subscriptions."""


# Claiming deliveries


class TwoPartClaimCursor(NamedTuple):
    """Where the next claim resumes: among the tenants, and among subscriptions without one."""

    tenant: str
    subscription: UUID


ClaimCursor = SubscriptionOrTenantId | TwoPartClaimCursor
"""Where a claim starts. Claims visit the subscriptions without a tenant first, then the tenants."""


@dataclass(frozen=True, slots=True)
class FirstLiveDeliveryPosition:
    """Where a subscription's live (newly published) deliveries begin, after its backlog."""

    due_at: datetime | None = None  # no new delivery is due earlier; None before the first search
    position: int | None = None  # the first new delivery's place in publishing order, if found


@dataclass(slots=True)
class ClaimedDelivery:
    """A delivery that this worker has just leased."""

    lease: Lease
    event_id: UUID
    event_type: str
    subscription_id: UUID
    attempt_count: int
    budget_start: int
    max_attempts: int
    first_attempt_at: datetime | None
    """The start of the current retry budget, or None before its first attempt."""
    is_suspect: bool
    tenant: str | None = None
    expiries: int = 0
    """How many of the delivery's leases have expired since its last outcome."""
    has_awaited_endpoint: bool = False

    @property
    def is_test(self) -> bool:
        """Whether its event is a test."""
        return is_test_event(self.event_type)


@dataclass(frozen=True, slots=True)
class FreeWorkerCapacity:
    """A worker's free capacity. Times are database times.

    Attributes:
        share: how many slots a subscription may use, unless it has its own entry in ``shares``.
        open_requests: this worker's open requests by subscription, apart from tests.
        waited: why (``slot``, ``rate``, ``order``) and when a subscription or tenant last waited.
        slots_full_at: when all slots were last in use, if ever.
        free: the number of free slots. A claim keeps some of them for tenants that come later,
            unless this is None.
        tenant_room: how many deliveries a tenant without open requests may start.
        tenant_rooms: how many deliveries each tenant with open requests may start.
        common_room: how many deliveries the subscriptions without a tenant may start together, or
            None for no limit. It applies only if there are tenants.
        has_short_turns: whether tenants get short turns, because others may be waiting.
    """

    slots: int
    share: int
    shares: Mapping[UUID, int] = field(default_factory=dict)
    open_requests: Mapping[UUID, int] = field(default_factory=dict)
    waited: Mapping[SubscriptionOrTenantId, tuple[str, datetime]] = field(default_factory=dict)
    slots_full_at: datetime | None = None
    may_take_suspect: bool = True
    free: int | None = None
    tenant_room: int | None = None
    tenant_rooms: Mapping[str, int] = field(default_factory=dict)
    common_room: int | None = None
    has_short_turns: bool = False

    def without(self, parties: Collection[SubscriptionOrTenantId]) -> FreeWorkerCapacity:
        """Return this capacity with no room for these subscriptions and tenants."""
        shares = {**self.shares, **{each: 0 for each in parties if isinstance(each, UUID)}}
        rooms = {**self.tenant_rooms, **{each: 0 for each in parties if isinstance(each, str)}}
        return replace(self, shares=shares, tenant_rooms=rooms)


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """The result of one claim.

    Attributes:
        visited: how many subscriptions and tenants with waiting deliveries were examined.
        cursor: where the next claim starts, which is ``INITIAL_CLAIM_CURSOR`` after a full pass.
        kept_back: the subscriptions and tenants held back by a limit that spans workers, each with
            the limit's name: ``slot``, ``rate`` or ``order``.
        ready_in: seconds until the next rate-limit token, if a delivery is waiting for one.
        due_in: seconds until the next delivery that was seen, or a tenant's rate token, is due.
        needed: how many turns it took to fill the worker's free slots, or None if some stayed free.
        behind: subscriptions that had an overdue delivery, and so may have a backlog.
        has_tenants: whether any tenant exists. Passing it to the next claim saves a statement.
        may_be_on_hold: subscriptions whose next deliveries may have been passed over for a hold.
    """

    claimed: tuple[ClaimedDelivery, ...]
    now: datetime
    visited: int
    cursor: ClaimCursor
    kept_back: Mapping[SubscriptionOrTenantId, str]
    ready_in: float | None
    due_in: float | None
    needed: int | None = None
    behind: frozenset[UUID] = frozenset()
    has_tenants: bool = False
    may_be_on_hold: frozenset[UUID] = frozenset()


def is_any_waiting(conn: Connection[Any]) -> bool:
    """Return whether any delivery waits for a claim, whether or not it is due."""
    return conn.execute(_SQL.is_any_waiting).fetchone() is not None


def claim_due_deliveries(
    conn: Connection[Any],
    *,
    worker_id: str,
    lease: timedelta,
    room: FreeWorkerCapacity,
    cursor: ClaimCursor = INITIAL_CLAIM_CURSOR,
    visits: int = 200,
    turn: int = 0,
    live: Mapping[UUID, FirstLiveDeliveryPosition] | None = None,
    has_tenants: bool = False,
    environment: str | None = None,
    shortlist: Collection[SubscriptionOrTenantId] | None = None,
) -> ClaimResult:
    """Lease due deliveries of up to ``visits`` subscriptions and tenants after ``cursor``.

    A fifth of a subscription's slots is reserved for replays and backlog. ``turn``, from 0 to 4,
    decides whether that fifth is rounded up or down. It must be random: a counter could fall in
    step with the cursor and starve some subscriptions. ``live`` comes from
    ``find_first_live_positions`` and marks the deliveries that overtake their subscription's
    backlog. Nothing is leased if ``environment`` is not the database's. With a ``shortlist``, the
    claim serves only those on it.
    """
    params = {
        "worker_id": worker_id,
        "lease": lease,
        "late": DELIVERY_OVERDUE_AFTER,
        "skips": _MAX_IDLE_SUBS_SKIPPED,
        "visits": visits,
        "environment": environment,
        "turn": turn,
        **_cursor_parameters(cursor, is_tenantless_full=has_tenants and room.common_room == 0),
        **_shortlist_parameters(shortlist),
        **_capacity_parameters(room),
        **_per_sub_and_tenant_params(room, live or {}),
    }

    def run_claim(only_ids: Sequence[UUID] | None) -> tuple[dict[str, Any], list[TupleRow]]:
        nonlocal has_tenants
        statement = _CLAIM_WITH_TENANTS_SQL if has_tenants else _CLAIM_SQL
        params["only"] = None if only_ids is None else encode_uuid_array(only_ids)
        with RawCursor(conn, row_factory=tuple_row) as cur:
            rows = cur.execute(*to_raw_cursor_args(statement, params), binary=True).fetchall()
            summary_index = [row[0] is None for row in rows].index(True)
            summary = dict_row(cur)(rows.pop(summary_index))
        if summary["has_tenants"] and not has_tenants:
            has_tenants = True
            return run_claim(only_ids)
        return summary, rows

    try:
        summary, rows = run_claim(None)
        unsearched_tenants = summary.get("may_have_more")
        # A claim examines only some of each tenant's subscriptions, and the worker sleeps after an
        # empty one. So first examine all those of the tenants that may have more due. If all these
        # tenants have requests in flight, leave that to the next claims: examining a thousand
        # hanging endpoints would slow down every claim.
        if not rows and unsearched_tenants:
            if room.tenant_rooms.keys() >= set(unsearched_tenants):
                summary["due_in"] = 0.0
            else:
                params["depth"] = _UNLIMITED_SUBS_PER_TURN
                summary, rows = run_claim(None)
        return _parse_claim_result((summary, rows), worker_id, room, cursor, visits)
    except psycopg.Error as error:
        if (
            is_server_or_network_error(conn, error)
            or conn.info.transaction_status != TransactionStatus.IDLE
        ):
            raise
        dry_run_summary, _ = run_claim(())
        subscription_by_delivery: dict[UUID, UUID] = dict(dry_run_summary["picked"])
        if not subscription_by_delivery:
            raise
    accepted = _skip_unleasable_deliveries(conn, list(subscription_by_delivery), run_claim)
    claim_result = _parse_claim_result(run_claim(accepted), worker_id, room, cursor, visits)
    # The deliveries that the database refused to lease took the place of others that may be due. So
    # move the cursor past the subscriptions or tenants that this claim tried, and have the worker
    # claim again at once.
    if tenant := dry_run_summary.get("picked_tenant"):
        after_subscription, _ = _unpack_claim_cursor(claim_result.cursor)
        return replace(
            claim_result, cursor=_pack_claim_cursor(after_subscription, tenant), due_in=0.0
        )
    return replace(claim_result, cursor=max(subscription_by_delivery.values()), due_in=0.0)


def _cursor_parameters(cursor: ClaimCursor, *, is_tenantless_full: bool) -> dict[str, object]:
    """Return the claim's two cursor parameters.

    Subscriptions without a tenant are skipped if they have no free slots, or if it is the tenants'
    turn.
    """
    after, after_tenant = _unpack_claim_cursor(cursor)
    skips_tenantless = is_tenantless_full or after_tenant is not None
    if skips_tenantless:
        after = _MAX_UUID
    return {"cursor": after, "tenant_cursor": after_tenant or ""}


def _shortlist_parameters(parties: Collection[SubscriptionOrTenantId] | None) -> dict[str, object]:
    if parties is None:
        return {"listed_subscriptions": None, "listed_tenants": None}
    subscriptions = sorted(party for party in parties if isinstance(party, UUID))
    tenants = sorted(party for party in parties if isinstance(party, str))
    return {
        "listed_subscriptions": encode_uuid_array(subscriptions),
        "listed_tenants": encode_text_array(tenants),
    }


def _capacity_parameters(capacity: FreeWorkerCapacity) -> dict[str, object]:
    has_little_room = capacity.tenant_room and capacity.tenant_room <= _MAX_SUBS_PER_TENANT_TURN
    is_short = capacity.has_short_turns or has_little_room
    return {
        "slots": capacity.slots,
        "share": capacity.share,
        "free": capacity.free,
        "common_room": capacity.common_room,
        "tenant_room": capacity.slots if capacity.tenant_room is None else capacity.tenant_room,
        "depth": _MAX_SUBS_PER_TENANT_TURN // 2 if is_short else _MAX_SUBS_PER_TENANT_TURN,
        "suspects": crashes.MAX_SUSPECTS_PER_CLAIM if capacity.may_take_suspect else 0,
        "suspect_from": crashes.EXPIRIES_UNTIL_SUSPECT,
        "slots_full_at": capacity.slots_full_at,
    }


def _per_sub_and_tenant_params(
    capacity: FreeWorkerCapacity, backlog_ends: Mapping[UUID, FirstLiveDeliveryPosition]
) -> dict[str, object]:
    """Return the worker's state per subscription and per tenant, as parallel array parameters."""
    waited = dict(capacity.waited)
    tenant_params = _per_tenant_claim_params(capacity, waited)
    subscription_ids = list({**capacity.open_requests, **capacity.shares, **backlog_ends})
    # Subscriptions that appear only in ``waited`` come last, so that the other arrays can be
    # shorter: unnest pads them with NULL.
    waits = [waited.pop(id_, (None, None)) for id_ in subscription_ids] + list(waited.values())
    starts = [backlog_ends.get(id_) for id_ in subscription_ids] if backlog_ends else []
    return tenant_params | {
        "known_subscriptions": encode_uuid_array(
            [*subscription_ids, *cast("Iterable[UUID]", waited)]
        ),
        "known_leased": encode_bigint_array(
            capacity.open_requests.get(id_, 0) for id_ in subscription_ids
        ),
        "known_shares": encode_bigint_array(capacity.shares.get(id_) for id_ in subscription_ids),
        "known_waited_for": encode_text_array(reason for reason, _ in waits),
        "known_waited_at": encode_timestamp_array(at for _, at in waits),
        "known_live_at": encode_timestamp_array(
            start.due_at if start else None for start in starts
        ),
        "known_live_positions": encode_bigint_array(
            start.position if start else None for start in starts
        ),
    }


def _per_tenant_claim_params(
    capacity: FreeWorkerCapacity, waited: dict[SubscriptionOrTenantId, tuple[str, datetime]]
) -> dict[str, object]:
    """Return the per-tenant array parameters, and remove the tenants from ``waited``."""
    tenants = list({*capacity.tenant_rooms, *(party for party in waited if isinstance(party, str))})
    waits = [waited.pop(tenant, (None, None)) for tenant in tenants]
    return {
        "known_tenants": encode_text_array(tenants),
        "tenant_rooms": encode_bigint_array(
            capacity.tenant_rooms.get(tenant) for tenant in tenants
        ),
        "tenant_waited_for": encode_text_array(reason for reason, _ in waits),
        "tenant_waited_at": encode_timestamp_array(at for _, at in waits),
    }


def find_first_live_positions(
    conn: Connection[Any], starts: Mapping[UUID, FirstLiveDeliveryPosition], *, since: datetime
) -> dict[UUID, FirstLiveDeliveryPosition]:
    """Find the first new delivery of each active, unordered subscription with a backlog.

    ``starts`` holds the previous results and must not be empty. Events published before the
    database time ``since`` count as backlog.
    """
    params = {
        "subscriptions": encode_uuid_array(starts),
        "starts": encode_timestamp_array(start.due_at for start in starts.values()),
        "since": since,
        "late": DELIVERY_OVERDUE_AFTER,
        "rows": max(1, _FIRST_LIVE_SCAN_LIMIT // len(starts)),
    }
    rows = conn.execute(_SQL.find_first_live_positions, params)
    return {id_: FirstLiveDeliveryPosition(due_at, position) for id_, due_at, position in rows}


def _skip_unleasable_deliveries(
    conn: Connection[Any], ids: Sequence[UUID], claim: Callable[[Sequence[UUID]], object]
) -> list[UUID]:
    """Set aside the deliveries that the database refuses to lease, and return the remaining ids.

    Each trial claim is rolled back, so that an error half-way leaves no orphaned lease.
    """

    def dry_run_claim(batch: Sequence[UUID]) -> Sequence[UUID]:
        with conn.transaction(force_rollback=True):
            claim(batch)
            conn.execute("SET CONSTRAINTS ALL IMMEDIATE")
        return batch

    accepted, refused = write_batch_bisecting(conn, ids, dry_run_claim)
    record_database_refusals(conn, "claim", dict(refused))
    return accepted


def _unpack_claim_cursor(cursor: ClaimCursor) -> tuple[UUID, str | None]:
    """Return the subscription and the tenant (None before the tenants' turn) to start after."""
    if isinstance(cursor, TwoPartClaimCursor):
        return cursor.subscription, cursor.tenant
    if isinstance(cursor, str):
        return INITIAL_CLAIM_CURSOR, cursor
    return cursor, None


def _pack_claim_cursor(subscription: UUID, tenant: str | None) -> ClaimCursor:
    if tenant is None:
        return subscription
    return (
        tenant if subscription == INITIAL_CLAIM_CURSOR else TwoPartClaimCursor(tenant, subscription)
    )


def _next_claim_cursor(
    cursor: ClaimCursor,
    summary: Mapping[str, Any],
    served: Mapping[int, SubscriptionOrTenantId],
    *,
    is_full: bool,
    is_tenantless_full: bool,
    visits: int,
) -> ClaimCursor:
    """Return where the next claim starts.

    ``served`` maps the number of each turn that leased a delivery to its subscription or tenant.
    The subscriptions without a tenant are treated like one more tenant: once any of them is served,
    every tenant gets a turn before they continue, at the subscription where they stopped.
    """
    last_served = served[max(served)] if served else None
    if is_full and (last_served is None or not summary["has_tenants"]):
        return last_served or cursor
    is_pass_complete = summary["visited"] < visits
    if not summary["has_tenants"]:
        return INITIAL_CLAIM_CURSOR if is_pass_complete else summary["last"]
    after, tenant = _unpack_claim_cursor(cursor)
    last_tenantless = _last_tenantless_subscription(served)
    if tenant is None:
        is_cut_short = is_tenantless_full or (is_full and last_served == last_tenantless)
        after = _next_tenantless_sub_cursor(
            after, last_tenantless, summary, is_cut_short=is_cut_short
        )
    if is_full:
        last_tenant = last_served if isinstance(last_served, str) else ""
        return _pack_claim_cursor(after, last_tenant)
    if is_pass_complete or not (last_tenantless or summary["is_walk_over"]):
        return after
    return _pack_claim_cursor(after, summary["last_tenant"])


def _last_tenantless_subscription(served: Mapping[int, SubscriptionOrTenantId]) -> UUID | None:
    return max((party for party in served.values() if isinstance(party, UUID)), default=None)


def _next_tenantless_sub_cursor(
    after: UUID, last_served: UUID | None, summary: Mapping[str, Any], *, is_cut_short: bool
) -> UUID:
    """Return the subscription after which the subscriptions without a tenant resume."""
    if not is_cut_short:
        return INITIAL_CLAIM_CURSOR if summary["is_walk_over"] else cast("UUID", summary["last"])
    if last_served is None:
        return after
    is_at_end = summary["is_walk_over"] and last_served == summary["last"]
    return INITIAL_CLAIM_CURSOR if is_at_end else last_served


def _parse_claim_result(
    result: tuple[Mapping[str, Any], Sequence[TupleRow]],
    worker_id: str,
    capacity: FreeWorkerCapacity,
    cursor: ClaimCursor,
    visits: int,
) -> ClaimResult:
    summary, rows = result
    claimed = []
    behind = {}
    served: dict[int, SubscriptionOrTenantId] = {}
    for row in rows:
        id_, token, turn, is_late = row[:4]
        delivery = ClaimedDelivery(Lease(id_, worker_id, token), *row[4:15])
        claimed.append(delivery)
        if is_late:
            # The key is an int, because hashing a UUID is slow.
            behind[delivery.subscription_id.int] = delivery.subscription_id
        # Suspects are leased ahead of the round-robin order, so they must not affect where the next
        # claim starts.
        if not delivery.is_suspect:
            served[turn] = delivery.tenant or delivery.subscription_id
    is_full = len(claimed) == capacity.slots
    is_tenantless_full = False
    if summary["has_tenants"]:
        claimed_without_tenant = sum(delivery.tenant is None for delivery in claimed)
        is_tenantless_full = claimed_without_tenant == capacity.common_room
    # Whether the worker's capacity ran out, so that the next claim can examine fewer subscriptions.
    # Using up only the capacity for subscriptions without a tenant does not count if the claim got
    # through all of those and went on to the tenants.
    is_used_up = is_full or (is_tenantless_full and not summary["is_walk_over"])
    kept_back = dict(zip(summary["subscriptions"] or (), summary["reasons"] or (), strict=True))
    kept_back.update(
        zip(summary.get("tenants") or (), summary.get("tenant_reasons") or (), strict=True)
    )
    return ClaimResult(
        claimed=tuple(claimed),
        now=summary["now"],
        visited=summary["visited"],
        cursor=_next_claim_cursor(
            cursor,
            summary,
            served,
            is_full=is_full,
            is_tenantless_full=is_tenantless_full,
            visits=visits,
        ),
        kept_back=kept_back,
        ready_in=summary["ready_in"],
        due_in=summary["due_in"],
        needed=max(served, default=0) if is_used_up else None,
        behind=frozenset(behind.values()),
        has_tenants=summary["has_tenants"],
        may_be_on_hold=frozenset(summary["may_be_on_hold"] or ()),
    )


# Recording attempts, renewing leases and reclaiming expired leases


@dataclass(slots=True)
class AttemptStartResult:
    """The result of recording an attempt. If a flag is set, do not send: only ``id`` is valid.

    Attributes:
        attempt_count: includes this attempt.
        first_attempt_at: the start of the current retry budget, moved forward by the waits
            that do not count toward it.
        now: database time of the ATTEMPTED row, used as the request's timestamp.
        is_repeat: an earlier call already recorded this attempt, but the database's response was
            lost. Refund the attempt.
        is_locked: another session has locked the delivery. Release the lease.
        is_on_hold: its type was put on hold after the claim. Release the lease.
        is_refused: the database refused the row. Release the lease.
        has_timed_out: the refusal was transient, such as a timeout on a lock on something else.
    """

    id: UUID
    attempt_count: int
    first_attempt_at: datetime
    now: datetime
    is_repeat: bool
    is_locked: bool = False
    is_on_hold: bool = False
    is_refused: bool = False
    has_timed_out: bool = False


type AttemptStartParams = tuple[Lease, str, int] | tuple[Lease, str, int, str]
"""A lease, the masked URL, the configuration's version, and the HTTP method if it is given."""


def _attempt_trail_row_detail(
    url: object, version: object, method: object = "POST"
) -> dict[str, object]:
    detail = {"attempt": 1, "url": url, "config_version": version}
    return detail if method == "POST" else detail | {"method": method}


def record_attempt_starts(
    conn: Connection[Any],
    attempts: Sequence[AttemptStartParams],
    *,
    worker_id: str,
    lease: timedelta,
) -> dict[UUID, AttemptStartResult]:
    """Check and renew leases, and record that their attempts begin. Commit before sending.

    A delivery missing from the result has lost its lease and must not be sent; the fenced write is
    recorded.
    """

    def write_batch(
        query: LiteralString, batch: Sequence[AttemptStartParams]
    ) -> list[AttemptStartResult]:
        index_by_endpoint: dict[tuple[object, ...], int] = {}
        endpoints = [
            index_by_endpoint.setdefault(attempt[1:], len(index_by_endpoint) + 1)
            for attempt in batch
        ]
        params = {
            "worker_id": worker_id,
            "lease": lease,
            "ids": encode_uuid_array([attempt[0].delivery_id for attempt in batch]),
            "tokens": encode_bigint_array([attempt[0].fencing_token for attempt in batch]),
            "endpoints": encode_bigint_array(endpoints),
            "details": encode_jsonb_array(
                _attempt_trail_row_detail(*target) for target in index_by_endpoint
            ),
        }
        return fetch_all_with_raw_cursor(conn, query, params, args_row(AttemptStartResult))

    rows, refused = write_batch_bisecting(
        conn, attempts, partial(write_batch, _SQL.record_attempt_starts)
    )
    missed: list[AttemptStartResult] = []
    if len(rows) + len(refused) < len(attempts):
        missed, unchecked = write_batch_bisecting(
            conn, attempts, partial(write_batch, _SQL.check_skipped_attempt_starts)
        )
        refused += unchecked
    if refused:
        errors = {lease_.delivery_id: error for (lease_, *_), error in refused}
        record_database_refusals(conn, "attempt", errors)
        _, now = read_server_start_and_now(conn)
        missed += [
            AttemptStartResult(
                id_,
                0,
                now,
                now,
                is_repeat=False,
                is_refused=True,
                has_timed_out=is_transient_error(error),
            )
            for id_, error in errors.items()
        ]
    # ``rows`` goes last to override ``missed``, in which check_skipped_attempt_starts reports the
    # attempts that were just written as repeats.
    return {row.id: row for row in missed + rows}


def renew_leases(
    conn: Connection[Any], leases: Sequence[Lease], *, worker_id: str, lease: timedelta
) -> frozenset[Lease]:
    """Renew leases and return the lost ones. Locked rows are left for the next heartbeat."""
    missed = _run_statement_on_leases(
        conn, _SQL.renew_leases, leases, worker_id=worker_id, lease=lease
    )
    if not missed:
        return missed
    return _run_statement_on_leases(conn, _SQL.list_lost_leases, missed, worker_id=worker_id)


def _run_statement_on_leases(
    conn: Connection[Any], query: LiteralString, leases: Collection[Lease], **params: object
) -> frozenset[Lease]:
    """Run a statement on leases and return those that it selects."""
    params["ids"] = encode_uuid_array(each.delivery_id for each in leases)
    params["tokens"] = encode_bigint_array(each.fencing_token for each in leases)
    selected_keys = set(conn.execute(query, params).fetchall())
    return frozenset(
        each for each in leases if (each.delivery_id, each.fencing_token) in selected_keys
    )


@dataclass(frozen=True, slots=True)
class ReclaimedDelivery:
    """A delivery reclaimed after its lease expired."""

    id: UUID
    current_state: str
    from_state: str
    holder: str
    reason: str | None


class _ExpiredLease(NamedTuple):
    id: UUID
    token: int
    expiries: int
    crashes: int
    max_attempts: int
    base_seconds: float | None  # None if the subscription's row is gone
    cap_seconds: float | None
    preset: str | None

    def retry_delay_seconds(self, rng: Random) -> float | None:
        policy = RetryPolicy()
        if self.base_seconds is not None and self.cap_seconds is not None:
            base = timedelta(seconds=self.base_seconds)
            cap = timedelta(seconds=self.cap_seconds)
            policy = RetryPolicy(self.max_attempts, base, cap, self.preset)
        wait = crashes.backoff_after_lease_expiry(
            policy, expiries=self.expiries, crashes=self.crashes, random=rng
        )
        return None if wait is None else wait.total_seconds()


def reclaim_expired_leases(
    conn: Connection[Any],
    *,
    worker_id: str,
    exempt_leases: Collection[Lease] = (),
    silence: timedelta = timedelta(),
    batch: int = 200,
    rng: Random | None = None,
) -> list[ReclaimedDelivery]:
    """Reclaim up to ``batch`` expired leases. ``deliveries.crashes`` chooses a retry or the DLQ.

    Pass the leases that this worker still renews to exempt them: they can expire while their rows
    are locked. Another worker's leases are reclaimed only after ``silence`` without a heartbeat.
    """
    params = {
        "worker_id": worker_id,
        "kept_ids": encode_uuid_array(lease.delivery_id for lease in exempt_leases),
        "kept_tokens": encode_bigint_array(lease.fencing_token for lease in exempt_leases),
        "silence": silence,
        "batch": batch,
    }
    expired = fetch_all_with_raw_cursor(
        conn, _SQL.find_expired_leases, params, args_row(_ExpiredLease)
    )
    if not expired:
        return []
    jitter = rng or Random()  # noqa: S311 - no secret

    def reclaim_batch(batch: Sequence[_ExpiredLease]) -> list[ReclaimedDelivery]:
        reclaim_params = {
            "worker_id": worker_id,
            "suspect_from": crashes.EXPIRIES_UNTIL_SUSPECT,
            "ids": encode_uuid_array(one.id for one in batch),
            "tokens": encode_bigint_array(one.token for one in batch),
            "delays": encode_float_array(one.retry_delay_seconds(jitter) for one in batch),
        }
        return fetch_all_with_raw_cursor(
            conn, _SQL.reclaim_expired_leases, reclaim_params, args_row(ReclaimedDelivery)
        )

    reaped, refused = write_batch_bisecting(conn, expired, reclaim_batch)
    record_database_refusals(conn, "reap", {one.id: error for one, error in refused})
    return reaped


def read_server_start_and_now(conn: Connection[Any]) -> tuple[datetime, datetime]:
    """Return the PostgreSQL server's start time and its current time."""
    row = conn.execute(_SQL.read_server_start_and_now).fetchone()
    assert row is not None  # noqa: S101 - a SELECT without FROM has one row
    return row[0], row[1]


# Reading payloads and endpoints


@dataclass(slots=True)
class SealedPayload:
    """An event's payload as it is stored.

    Attributes:
        sealed: the ciphertext. None if it was erased or too large to read, empty once decrypted.
        size: the payload's bytes as published, or 0 if it was erased.
        must_match_schema: its type has the validation ``refuse``.
        opened: the plaintext, which all of the event's deliveries share.
    """

    event_id: UUID
    content_type: str
    is_erased: bool
    traceparent: str | None
    tracestate: str | None
    sealed: bytes | None = field(repr=False)
    size: int = 0
    must_match_schema: bool = False
    opened: bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class SealedEndpoint(SendingOptions):
    """A subscription's settings for sending, still encrypted. Signing secrets are newest first."""

    id: UUID
    endpoint_sealed: bytes = field(repr=False)
    endpoint_masked: str
    headers_sealed: bytes | None = field(repr=False)
    is_paused: bool
    is_removed: bool
    config_version: int
    secret_ids: list[UUID]
    secrets_sealed: list[bytes] = field(repr=False)
    is_managed: bool = False
    is_removed_by_410: bool = False
    is_tenant_paused: bool = False
    has_tenant: bool = False
    keeps_bodies: bool = False
    oauth2_sealed: bytes | None = field(default=None, repr=False)
    certificate_sealed: bytes | None = field(default=None, repr=False)
    is_for_every_tenant: bool = False


def read_sealed_payloads(
    conn: Connection[Any], event_ids: Collection[UUID], *, max_bytes: int | None = None
) -> dict[UUID, SealedPayload]:
    """Read payloads by event id. For a payload above ``max_bytes``, read only its size."""
    params = {"event_ids": encode_uuid_array(event_ids), "max_bytes": max_bytes}
    rows = fetch_all_with_raw_cursor(
        conn, _SQL.read_sealed_payloads, params, args_row(SealedPayload)
    )
    return {row.event_id: row for row in rows}


def read_endpoint_versions(
    conn: Connection[Any], subscription_ids: Collection[UUID]
) -> dict[UUID, str]:
    """Read for each subscription a text that changes whenever its ``SealedEndpoint`` does."""
    params = {"subscription_ids": encode_uuid_array(subscription_ids)}
    return dict(fetch_all_with_raw_cursor(conn, _SQL.read_endpoint_versions, params, tuple_row))


def read_endpoints_by_subscription(
    conn: Connection[Any], subscription_ids: Collection[UUID]
) -> dict[UUID, SealedEndpoint]:
    """Read the endpoint configuration of these subscriptions, by subscription id."""
    with conn.cursor(row_factory=class_row(SealedEndpoint), binary=True) as cur:
        cur.execute(_SQL.read_endpoints, {"subscription_ids": encode_uuid_array(subscription_ids)})
        return {row.id: row for row in cur.fetchall()}
