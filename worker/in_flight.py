"""A worker's bookkeeping: the leases it holds, its per-subscription limits and its throughput.

A "slot" is room for one open request. A subscription's "share" is how many slots it may use. A
"turn" is how many deliveries a tenant may start in one claim.
"""

from __future__ import annotations

import math
import threading
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final, TypeVar
from uuid import UUID

from fencepost.caches import put_with_eviction
from fencepost.deliveries.crashes import EXPIRIES_UNTIL_ISOLATED
from fencepost.events import type_of_test_event
from fencepost.models import ErrorClass, Lease
from fencepost.stats.histograms import Histogram
from fencepost.store.sending.leases import ClaimedDelivery, ClaimResult, FreeCapacity, Party
from fencepost.store.sending.workers import SlowdownCause, SlowdownReport

LIMIT_HIT_RETENTION = timedelta(minutes=10)
"""How long to remember that a subscription hit a limit. Every claim sends these records to SQL."""

BUSY_OPEN_REQUESTS = 32
"""From this many open requests on, failures are also written in batches, which now fill quickly."""

MAX_DEFERRED_OUTCOMES = 10_000
"""Up to this many outcomes may wait on locked or refused rows without holding up new claims."""

RECENTLY_LIMITED_SECONDS = 60.0
"""How long to remember that a concurrency limit or ordering made deliveries wait for others."""

CRASH_SUSPECT_GAP_SECONDS = 0.5
"""How long after claiming suspects (deliveries that may crash workers) no more are claimed.

Their outcomes end the wait early. A suspect that must run alone blocks other suspects until its
outcome, because one more crash may send it to the DLQ.
"""

TENANT_CLAIM_LIMIT = 400
"""How many deliveries a tenant may start in one claim."""

REDUCED_CLAIM_LIMIT = 16
REDUCED_CLAIM_LIMIT_SECONDS = 2.0
"""For this long after another tenant was served, a tenant gets the reduced limit in each claim.

Large claims are cheaper, but delay other tenants.
"""

TENANT_PRIORITY_SECONDS = 60.0
"""For this long after any tenant's delivery, subscriptions without a tenant get smaller claims."""

INITIAL_CONCURRENCY = 2
USUAL_CONCURRENCY = 32
MAX_BOOSTED_CONCURRENCY = 400
"""Open requests per subscription: at first, after enough successes, and for a fast receiver."""

QUEUEING_LATENCY_FACTOR = 1.25
LATENCY_SLACK_MS = 50
"""A receiver is queueing requests if its latency exceeds its best times the factor, plus slack."""

BOOST_IDLE_EXPIRY_SECONDS = 10.0
"""Boosted concurrency ends after this long without a claim: the receiver may have scaled down."""

MAX_TRACKED_SUBSCRIPTIONS = 2000
"""How many subscriptions' limits are remembered. The least recently used is evicted first."""

MAX_IDLE_RAISED_LIMITS = 256
"""How many recently used subscriptions keep an increased share while they have no open request."""

SLOWDOWN_EXPIRY_SECONDS = 300.0
"""A subscription counts as slowed down for at most this long after its last failed request."""

THROUGHPUT_WINDOW_SECONDS: Final = 300.0
_THROUGHPUT_SLICE_SECONDS: Final = 10.0
"""The window over which throughput is measured, and its resolution."""

_K = TypeVar("_K")


@dataclass(slots=True)
class HeldLease:
    """A delivery that this process has leased."""

    claimed: ClaimedDelivery
    until: float
    """Local time after which the lease is no longer renewed, unless its outcome is known."""
    is_lost: bool = False
    is_settling: bool = False
    """The outcome is known. The slot is free, but the lease is renewed until it is written."""


@dataclass(slots=True)
class _SlowdownState:
    share_before: int
    since: float
    failure: SlowdownCause
    failed_at: float


class InFlight:
    """Thread-safe registry of the leases that this process holds.

    Args:
        concurrency: maximum number of open requests.
        share: maximum number of open requests per subscription, or None to allow boosts.
        backlog: number of unwritten outcomes above which claiming stops.
    """

    def __init__(
        self, *, concurrency: int, share: int | None, backlog: int, clock: Callable[[], float]
    ) -> None:
        self._concurrency = concurrency
        # One subscription gets at most 3/4 of the slots, so a hanging receiver cannot block all.
        maximum = min(share or USUAL_CONCURRENCY, concurrency - concurrency // 4)
        self._shares = AdaptiveLimits(maximum=maximum, concurrency=concurrency)
        self._boosts = ConcurrencyBoosts(slots=0 if share else concurrency // 2, clock=clock)
        self._backlog = backlog
        self._clock = clock
        self._held: dict[Lease, HeldLease] = {}
        # For each leased suspect, the time until which no other suspect is claimed.
        self._suspects: dict[Lease, float] = {}
        self._running: Counter[UUID] = Counter()  # open requests by subscription
        self._tenants: Counter[str] = Counter()  # open requests by tenant
        self._last_tenant: str | None = None
        self._last_common: UUID | None = None
        self._served_at = -math.inf
        self._tenant_served_at = -math.inf
        self._short_turns_until = -math.inf
        self._in_flight = 0
        self._pressed: dict[Party, float] = {}
        self._waited: dict[Party, tuple[str, datetime]] = {}
        self._slots_full_at: datetime | None = None
        self._deferred = 0
        self._setbacks: dict[UUID, _SlowdownState] = {}
        self._held_back: dict[UUID, float] = {}
        self._full: set[UUID] = set()
        self.has_eased = False
        """Whether a slot was freed for a subscription that a claim found at its limit."""
        self._lock = threading.Lock()
        self._dropped = threading.Condition(self._lock)

    def room(self, max_slots: int, *, takes_replays: bool = True) -> FreeCapacity:
        """Return the free capacity, which is zero while too many outcomes are unwritten."""
        with self._lock:
            running = self._in_flight
            is_behind = len(self._held) - running - self._deferred > self._backlog
            free = self._concurrency - running
            boosted = self._boosts.shares(self._running)
            shares = self._shares.all(self._running) | boosted
            now = self._clock()
            if self._held_back:
                self._held_back = {id_: at for id_, at in self._held_back.items() if at > now}
                shares |= dict.fromkeys(self._held_back, 0)
            return FreeCapacity(
                slots=0 if is_behind else min(max_slots, free),
                share=self._shares.first,
                shares=shares,
                held=dict(self._running),
                waited=dict(self._waited),
                slots_full_at=self._slots_full_at,
                takes_replays=takes_replays,
                may_take_suspect=all(until <= now for until in self._suspects.values()),
                free=free,
                tenant_room=self._tenant_claim_limit(held=0),
                tenant_rooms=self._claim_limits_by_tenant(),
                common_room=min(
                    self._free_slots_for_tenant(self._requests_without_tenant),
                    self._claim_limit_without_tenant(boosted),
                ),
            )

    def note_subscriptions_at_limit(self, *, is_new_pass: bool) -> None:
        """Record the subscriptions at their concurrency limit. Each full scan starts afresh."""
        with self._lock:
            if is_new_pass:
                self._full = set()
                self.has_eased = False
            self._full.update(self._shares.full(self._running))

    @property
    def was_limited_lately(self) -> bool:
        """Whether a concurrency limit or ordering has recently made deliveries wait for others."""
        return bool(self._pressed)

    def take(self, claims: ClaimResult, *, until: float) -> Sequence[ClaimedDelivery]:
        """Register a claim's leases, and record which subscriptions and tenants hit which limit."""
        leased = self.hold(claims, until=until)
        with self._lock:
            cutoff = claims.now - LIMIT_HIT_RETENTION
            self._waited = {id_: wait for id_, wait in self._waited.items() if wait[1] > cutoff}
            boosted = self._boosts.shares(self._running)
            for subscription_id, held in self._running.items():
                share = boosted.get(subscription_id) or self._shares.of(subscription_id)
                if held >= share:
                    self._note_wait_reason(subscription_id, "slot", claims.now)
            for tenant, room in self._claim_limits_by_tenant().items():
                if room == 0:
                    self._note_wait_reason(tenant, "slot", claims.now)
            for party, reason in claims.kept_back.items():
                self._note_wait_reason(party, reason, claims.now)
            self._mark_recently_limited(
                id_ for id_, reason in claims.kept_back.items() if reason != "rate"
            )
            return leased

    def hold(self, claims: ClaimResult, *, until: float) -> Sequence[ClaimedDelivery]:
        """Register a committed claim and return the deliveries that may be sent.

        Their leases are renewed up to the local time ``until``. A failover that loses commits can
        reissue a token; if its first request is still open, the duplicate lease is left to expire.
        """
        with self._lock:
            leased = [claimed for claimed in claims.claimed if claimed.lease not in self._held]
            self._register_leases(leased, claims.behind, until)
            if self._in_flight >= self._concurrency:
                self._slots_full_at = claims.now
            return leased

    def learn(
        self,
        subscription_id: UUID,
        failure: SlowdownCause | None,
        *,
        tenant: str | None = None,
        latency_ms: int | None = None,
    ) -> None:
        """Adjust a subscription's share after a response. Only a 2xx has a ``latency_ms``."""
        with self._lock:
            slowdown = self._setbacks.get(subscription_id)
            if failure is None:
                share = self._shares.succeeded(subscription_id)
                if latency_ms is not None:
                    self._boosts.succeeded(subscription_id, latency_ms)
                if slowdown and share >= slowdown.share_before:
                    del self._setbacks[subscription_id]
                return
            now = self._clock()
            if slowdown:
                slowdown.failure = failure
                slowdown.failed_at = now
            elif len(self._setbacks) < MAX_TRACKED_SUBSCRIPTIONS:
                share = self._shares.of(subscription_id)
                self._setbacks[subscription_id] = _SlowdownState(share, now, failure, now)
            timed_out = failure.error == ErrorClass.TIMEOUT
            self._shares.failed(subscription_id, timed_out=timed_out, tenant=tenant)
            self._boosts.failed(subscription_id)

    def reduce_concurrency(self, subscription_id: UUID, *, tenant: str | None = None) -> None:
        """Reduce a subscription's share as after a timeout, although its receiver did not fail."""
        with self._lock:
            self._shares.failed(subscription_id, timed_out=True, tenant=tenant)
            self._boosts.failed(subscription_id)

    def pause_claims_for(self, subscription_id: UUID, seconds: float) -> None:
        """Claim nothing for a subscription for ``seconds``, because its requests cannot be sent."""
        with self._lock:
            self._held_back[subscription_id] = self._clock() + seconds

    def slowdowns(self) -> dict[UUID, SlowdownReport]:
        """Return the subscriptions that failed recently and have not regained their share."""
        with self._lock:
            cutoff = self._clock() - SLOWDOWN_EXPIRY_SECONDS
            self._setbacks = {id_: s for id_, s in self._setbacks.items() if s.failed_at > cutoff}
            return {
                id_: SlowdownReport(slowdown.since, self._shares.of(id_), slowdown.failure)
                for id_, slowdown in self._setbacks.items()
            }

    def free_slot(self, lease: Lease) -> bool:
        """Free the slot of a finished delivery and return whether its lease was lost."""
        with self._lock:
            held = self._held[lease]
            if not held.is_settling:
                held.is_settling = True
                self._decrement_open_requests(held.claimed)
            return held.is_lost

    def has_enough_in_flight(self, subscription_id: UUID) -> bool:
        """Return whether a subscription has so many open requests that a claim would skip it."""
        with self._lock:
            return self._boosts.has_enough_in_flight(
                subscription_id, self._running.get(subscription_id, 0)
            )

    def set_deferred_outcome_count(self, count: int) -> None:
        """Record how many outcomes wait on locked or refused rows. These do not block claiming."""
        with self._lock:
            self._deferred = min(count, MAX_DEFERRED_OUTCOMES)

    def can_wait(self, lease: Lease, *, is_delivered: bool = False) -> bool:
        """Return whether an outcome can wait to be batched with others.

        It cannot if other deliveries wait for it because of a global limit or ordering. With few
        open requests only successes wait, because a retry's delay starts when it is written.
        """
        unwritten_outcomes = len(self._held) - self._in_flight - self._deferred
        if 2 * unwritten_outcomes > self._backlog:
            return False  # so many outcomes are unwritten that claiming will soon stop
        if is_delivered and not self._pressed:
            return True
        with self._lock:
            if self._in_flight < BUSY_OPEN_REQUESTS and not is_delivered:
                return False
            if (held := self._held.get(lease)) is None:
                return False
            return self._pressed.keys().isdisjoint(
                (held.claimed.subscription_id, held.claimed.tenant)
            )

    def drop(self, leases: Iterable[Lease]) -> list[UUID | None]:
        """Remove leases. Return each one's subscription id, or None if it is a test or not held."""
        subscription_ids: list[UUID | None] = []
        with self._lock:
            for lease in leases:
                held = self._held.pop(lease, None)
                if self._suspects:
                    self._suspects.pop(lease, None)
                is_real = held is not None and not type_of_test_event(held.claimed.event_type)
                subscription_id = held.claimed.subscription_id if held and is_real else None
                subscription_ids.append(subscription_id)
                if held is not None and not held.is_settling:
                    self._decrement_open_requests(held.claimed)
            self._dropped.notify_all()
        return subscription_ids

    def extend(self, lease: Lease, *, until: float) -> None:
        """Keep renewing a lease up to the local time ``until``.

        A request's deadline starts when it is sent, which may be long after the claim.
        """
        with self._lock:
            self._held[lease].until = until

    def ended(self, leases: Iterable[Lease]) -> list[Lease]:
        """Return the given leases that already have an outcome or are no longer held."""
        with self._lock:
            return [
                lease for lease in leases if not (held := self._held.get(lease)) or held.is_settling
            ]

    def lose(self, leases: Iterable[Lease]) -> list[Lease]:
        """Mark leases as lost and return the newly lost ones.

        Leases are compared, not delivery ids: the process may have claimed a delivery again.
        """
        with self._lock:
            lost = [
                held
                for lease in leases
                if (held := self._held.get(lease)) and not held.is_lost and not held.is_settling
            ]
            for held in lost:
                held.is_lost = True
            return [held.claimed.lease for held in lost]

    def leases_to_renew(self) -> list[Lease]:
        """Return the leases that the heartbeat should renew.

        An open request is renewed until its deadline. A known outcome is renewed until it is
        written, however long that takes, so that a finished request is not sent again.
        """
        now = self._clock()
        with self._lock:
            return [
                lease
                for lease, held in self._held.items()
                if not held.is_lost and (held.is_settling or held.until > now)
            ]

    @property
    def slots_used(self) -> int:
        """The number of leases that have no outcome yet."""
        with self._lock:
            return self._in_flight

    @property
    def free_slots_without_tenant(self) -> int:
        """How many more requests all subscriptions without a tenant may open, if tenants exist."""
        with self._lock:
            return self._free_slots_for_tenant(self._requests_without_tenant)

    def seconds_to_last_deadline(self) -> float:
        """Return the seconds until the lease of the last open request is no longer renewed."""
        now = self._clock()
        with self._lock:
            ends = (held.until for held in self._held.values() if not held.is_settling)
            return max(ends, default=now) - now

    def wait_empty(self, timeout: float) -> bool:
        """Wait until no lease is held. Return False on timeout."""
        with self._lock:
            return self._dropped.wait_for(lambda: not self._held, timeout)

    def _register_leases(
        self, leased: Sequence[ClaimedDelivery], behind: frozenset[UUID], until: float
    ) -> None:
        now = self._clock()
        for claimed in leased:
            self._held[claimed.lease] = HeldLease(claimed, until)
            if claimed.is_suspect:
                is_alone = claimed.expiries >= EXPIRIES_UNTIL_ISOLATED
                self._suspects[claimed.lease] = (
                    math.inf if is_alone else now + CRASH_SUSPECT_GAP_SECONDS
                )
            if claimed.tenant is not None:
                self._tenants[claimed.tenant] += 1
                self._tenant_served_at = now
            else:
                self._last_common = claimed.subscription_id
            if claimed.tenant != self._last_tenant:
                self._last_tenant = claimed.tenant
                self._short_turns_until = self._served_at + REDUCED_CLAIM_LIMIT_SECONDS
            self._served_at = now
        for id_, count in Counter([claimed.subscription_id for claimed in leased]).items():
            self._running[id_] += count
            self._boosts.claimed(id_, self._running[id_], now, is_behind=id_ in behind)
        self._in_flight += len(leased)

    @property
    def _requests_without_tenant(self) -> int:
        """The number of open requests of subscriptions without a tenant."""
        return self._in_flight - self._tenants.total()

    def _claim_limit_without_tenant(self, boosted: Mapping[UUID, int]) -> int:
        """Return how many deliveries the subscriptions without a tenant may start in one claim.

        The reduced limit is at least the share of the last such subscription, so that a
        subscription that receives all tenants' events can keep up.
        """
        if self._clock() > self._tenant_served_at + TENANT_PRIORITY_SECONDS:
            return TENANT_CLAIM_LIMIT
        if (last := self._last_common) is None:
            return REDUCED_CLAIM_LIMIT
        return max(REDUCED_CLAIM_LIMIT, boosted.get(last) or self._shares.of(last))

    def _free_slots_for_tenant(self, open_requests: int) -> int:
        """Return how many more requests a tenant may start, given how many it has open.

        A tenant uses at most twice as many slots as remain free. All subscriptions without a tenant
        count as one tenant.
        """
        free_slots = self._concurrency - self._in_flight
        minimum = 0 if open_requests else 1
        return max(minimum, (2 * free_slots - open_requests) // 3)

    def _tenant_claim_limit(self, held: int) -> int:
        is_reduced = self._clock() < self._short_turns_until
        limit = REDUCED_CLAIM_LIMIT if is_reduced else TENANT_CLAIM_LIMIT
        return min(limit, self._free_slots_for_tenant(held))

    def _claim_limits_by_tenant(self) -> dict[str, int]:
        rooms = {held: self._tenant_claim_limit(held) for held in set(self._tenants.values())}
        return {tenant: rooms[held] for tenant, held in self._tenants.items()}

    def _note_wait_reason(self, party: Party, reason: str, now: datetime) -> None:
        put_with_eviction(self._waited, party, (reason, now), limit=MAX_TRACKED_SUBSCRIPTIONS)

    def _mark_recently_limited(self, parties: Iterable[Party]) -> None:
        now = self._clock()
        recent = {id_: until for id_, until in self._pressed.items() if until > now}
        self._pressed = recent | dict.fromkeys(parties, now + RECENTLY_LIMITED_SECONDS)

    def _decrement_open_requests(self, claimed: ClaimedDelivery) -> None:
        self._in_flight -= 1
        self.has_eased |= claimed.subscription_id in self._full
        _decrement_or_remove(self._running, claimed.subscription_id)
        if claimed.tenant is not None:
            _decrement_or_remove(self._tenants, claimed.tenant)


def _decrement_or_remove(counts: Counter[_K], key: _K) -> None:
    if remaining := counts.pop(key) - 1:
        counts[key] = remaining


@dataclass(slots=True)
class _AdaptiveLimit:
    share: int
    is_slow: bool = False
    tenant: str | None = None


class AdaptiveLimits:
    """Each subscription's share of one worker's slots. The caller must hold a lock.

    A share starts small and grows by one per success, up to ``maximum``. A timeout, 429 or
    5xx halves it, so a failing receiver slows down only itself. Subscriptions whose last attempt
    timed out get at most half of the slots between them, for which their tenants take turns.
    """

    def __init__(self, *, maximum: int, concurrency: int) -> None:
        self._most = maximum
        self._half = max(1, concurrency // 2)
        self._known: OrderedDict[UUID, _AdaptiveLimit] = OrderedDict()
        # The subscriptions whose last attempt failed.
        self._failed: OrderedDict[UUID, _AdaptiveLimit] = OrderedDict()
        # The recently used shares that have grown above the initial share, oldest first.
        self._grown: dict[UUID, int] = {}
        self.first = min(INITIAL_CONCURRENCY, maximum)

    def succeeded(self, subscription_id: UUID) -> int:
        """Raise a subscription's share by one slot after a success, and return the new share."""
        limit = self._get_or_create_limit(subscription_id)
        if limit.share < self._most:
            limit.share += 1
        limit.is_slow = False
        self._failed.pop(subscription_id, None)
        self._note(subscription_id, limit.share)
        return limit.share

    def failed(self, subscription_id: UUID, *, timed_out: bool, tenant: str | None = None) -> None:
        """Halve a subscription's share after a failure, to a minimum of one slot."""
        limit = self._get_or_create_limit(subscription_id)
        limit.share = max(1, limit.share // 2)
        limit.is_slow = timed_out
        limit.tenant = tenant
        self._failed[subscription_id] = limit
        self._failed.move_to_end(subscription_id)
        self._note(subscription_id, limit.share)

    def of(self, subscription_id: UUID) -> int:
        """Return a subscription's share, regardless of the slots that other subscriptions use."""
        limit = self._known.get(subscription_id)
        return self.first if limit is None else min(self._most, limit.share)

    def all(self, open_requests: Mapping[UUID, int]) -> dict[UUID, int]:
        """Return the shares that differ from the initial share, given the open requests.

        Every claim sends these shares to the database, so an increased share that was not used
        recently is left out. It applies again once the subscription has an open request.
        """
        shares = {
            id_: limit.share for id_, limit in self._failed.items() if limit.share < self.first
        }
        shares |= {id_: share for id_ in open_requests if (share := self.of(id_)) > self.first}
        shares |= self._grown
        timed_out_ids = self._interleave_timed_out_ids()
        slots_left = self._half - sum(open_requests.get(id_, 0) for id_ in timed_out_ids)
        slots_each = 0
        if timed_out_ids and slots_left > 0:
            slots_each = -(-slots_left // len(timed_out_ids))
        for id_ in timed_out_ids:
            open_count = open_requests.get(id_, 0)
            shares[id_] = min(
                self._known[id_].share, open_count + min(slots_each, max(0, slots_left))
            )
            slots_left -= max(0, shares[id_] - open_count)
        return shares

    def full(self, open_requests: Mapping[UUID, int]) -> list[UUID]:
        """Return the subscriptions that may have reached their share."""
        return [
            id_
            for id_, count in open_requests.items()
            if count >= self.of(id_) or id_ in self._failed
        ]

    def _note(self, subscription_id: UUID, share: int) -> None:
        self._grown.pop(subscription_id, None)
        if share > self.first:
            put_with_eviction(self._grown, subscription_id, share, limit=MAX_IDLE_RAISED_LIMITS)

    def _interleave_timed_out_ids(self) -> list[UUID]:
        by_party: dict[Party, list[UUID]] = {}
        for id_, limit in self._failed.items():
            if limit.is_slow:
                by_party.setdefault(limit.tenant or id_, []).append(id_)
        places = {id_: place for ids in by_party.values() for place, id_ in enumerate(ids)}
        return sorted(places, key=places.__getitem__)

    def _get_or_create_limit(self, subscription_id: UUID) -> _AdaptiveLimit:
        limit = self._known.get(subscription_id)
        if limit is None:
            limit = self._known[subscription_id] = _AdaptiveLimit(self.first)
            if len(self._known) > MAX_TRACKED_SUBSCRIPTIONS:
                oldest, _ = self._known.popitem(last=False)
                self._failed.pop(oldest, None)
                self._grown.pop(oldest, None)
        self._known.move_to_end(subscription_id)
        return limit


@dataclass(slots=True)
class _ConcurrencyBoost:
    share: float = USUAL_CONCURRENCY
    best_ms: float = math.inf
    used: int = 0  # the subscription's open requests right after its last claim
    is_behind: bool = False
    claimed_at: float = -math.inf
    barred_until: float = -math.inf


class ConcurrencyBoosts:
    """Shares above ``USUAL_CONCURRENCY``, for receivers that keep up. The caller must hold a lock.

    A fully used share grows with each fast response, and shrinks by half a slot with each response
    that the receiver has queued. A failure ends the boost for ``SLOWDOWN_EXPIRY_SECONDS``. Boosted
    subscriptions divide ``slots`` between them, so others have room even if all of them hang.
    """

    def __init__(self, *, slots: int, clock: Callable[[], float]) -> None:
        self._slots = slots
        self._clock = clock
        self._known: dict[UUID, _ConcurrencyBoost] = {}  # least recently claimed first
        # The subscriptions that recently had at least USUAL_CONCURRENCY requests open.
        self._busy: dict[UUID, _ConcurrencyBoost] = {}

    def claimed(
        self, subscription_id: UUID, open_count: int, now: float, *, is_behind: bool
    ) -> None:
        """Record how many requests a subscription has open after a claim."""
        existing = self._known.pop(subscription_id, None)
        boost = self._known[subscription_id] = existing or _ConcurrencyBoost()
        boost.used = open_count
        boost.claimed_at = now
        boost.is_behind = is_behind
        if open_count >= USUAL_CONCURRENCY:
            self._busy[subscription_id] = boost
        if len(self._known) > MAX_TRACKED_SUBSCRIPTIONS:
            oldest = next(iter(self._known))
            del self._known[oldest]
            self._busy.pop(oldest, None)

    def succeeded(self, subscription_id: UUID, latency_ms: int) -> None:
        """Grow or shrink a share, depending on how long a response took."""
        if (boost := self._known.get(subscription_id)) is None:
            return
        boost.best_ms = min(boost.best_ms, latency_ms)
        limit = boost.best_ms * QUEUEING_LATENCY_FACTOR + LATENCY_SLACK_MS
        if latency_ms > limit or boost.share > 2 * boost.used:
            boost.share = max(USUAL_CONCURRENCY, boost.share - 0.5)
        elif boost.used >= USUAL_CONCURRENCY and boost.claimed_at >= boost.barred_until:
            # Grow the share faster if even twice this latency would not count as queueing.
            may_double = 2 * latency_ms <= limit
            increment = 1 if may_double else 0.25
            boost.share = min(MAX_BOOSTED_CONCURRENCY, boost.share + increment)

    def failed(self, subscription_id: UUID) -> None:
        """End a subscription's boost, and allow no new boost for ``SLOWDOWN_EXPIRY_SECONDS``.

        Otherwise a receiver with a connection limit would fail every time the share regrows.
        """
        if boost := self._known.get(subscription_id):
            boost.share = USUAL_CONCURRENCY
            boost.barred_until = self._clock() + SLOWDOWN_EXPIRY_SECONDS

    def has_enough_in_flight(self, subscription_id: UUID, open_count: int) -> bool:
        """Return whether claims should skip a boosted subscription until half its share is free.

        Its backlog is then claimed in fewer, larger batches.
        """
        boost = self._busy.get(subscription_id) if open_count > USUAL_CONCURRENCY else None
        return (
            boost is not None
            and boost.is_behind
            and USUAL_CONCURRENCY < boost.share < 2 * open_count
        )

    def shares(self, open_requests: Mapping[UUID, int]) -> dict[UUID, int]:
        """Return the boosted shares, given each subscription's open requests."""
        cutoff = self._clock() - BOOST_IDLE_EXPIRY_SECONDS
        wanted_shares = {}
        for id_, boost in list(self._busy.items()):
            if boost.claimed_at < cutoff:
                boost.share = USUAL_CONCURRENCY
                boost.used = 0
            if boost.share > USUAL_CONCURRENCY:
                open_count = open_requests.get(id_, 0)
                wanted_shares[id_] = (
                    open_count if self.has_enough_in_flight(id_, open_count) else int(boost.share)
                )
            elif boost.used < USUAL_CONCURRENCY:
                del self._busy[id_]
        if not wanted_shares:
            return {}
        slots_each = self._slots // len(wanted_shares)
        if slots_each <= USUAL_CONCURRENCY:
            return {}
        boosted_requests = {
            id_: count for id_, count in open_requests.items() if count > USUAL_CONCURRENCY
        }
        slots_left = max(0, self._slots - sum(boosted_requests.values()))
        shares = {}
        for id_, maximum in wanted_shares.items():
            open_count = boosted_requests.get(id_, 0)
            share = min(maximum, slots_each, open_count + slots_left)
            if share > USUAL_CONCURRENCY:
                shares[id_] = share
                slots_left -= max(0, share - open_count)
        return shares


class Throughput:
    """Request rate and latency over the last five minutes, in constant memory."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._began = clock()
        self._slices: deque[tuple[float, Histogram]] = deque()
        self._lock = threading.Lock()

    def note(self, latencies_ms: Iterable[float]) -> None:
        """Record the latencies of finished requests."""
        new_latencies = Histogram.of(latencies_ms)
        now = self._clock()
        with self._lock:
            if self._slices and now - self._slices[-1][0] < _THROUGHPUT_SLICE_SECONDS:
                since, histogram = self._slices.pop()
                self._slices.append((since, histogram + new_latencies))
            else:
                self._slices.append((now, new_latencies))
            self._drop_old_slices(now)

    def read(self) -> tuple[float, float | None]:
        """Return requests per minute and the p95 latency in milliseconds."""
        with self._lock:
            now = self._clock()
            self._drop_old_slices(now)
            window = sum((histogram for _, histogram in self._slices), start=Histogram())
        seconds = min(THROUGHPUT_WINDOW_SECONDS, now - self._began)
        per_minute = window.total * 60 / seconds if seconds > 0 else 0.0
        return per_minute, window.percentile(0.95)

    def _drop_old_slices(self, now: float) -> None:
        while self._slices and now - self._slices[0][0] >= THROUGHPUT_WINDOW_SECONDS:
            self._slices.popleft()
