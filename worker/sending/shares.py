"""How many of a worker's slots each subscription may use, which follows its receiver's answers."""

import math
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import islice
from uuid import UUID

from fencepost.caches import put_with_eviction
from fencepost.store.sending.leases import SubscriptionOrTenantId

INITIAL_SUBSCRIPTION_SHARE = 2
MAX_UNBOOSTED_CONCURRENCY = 32
MAX_BOOSTED_CONCURRENCY = 400
"""Open requests per subscription: at first, after enough successes, and for a fast receiver."""

HANGING_SLOT_FRACTION = 1 / 2
"""The part of the slots for endpoints that may all hang: boosted, timed-out or failing ones."""

MAX_BOOST_LATENCY_RATIO = 1.25
BOOST_LATENCY_TOLERANCE_MS = 50
"""A receiver is queueing requests if its latency exceeds its best times the factor, plus slack."""

BOOST_IDLE_EXPIRY_SECONDS = 10.0
"""Boosted concurrency ends after this long without a claim: the receiver may have scaled down."""

MAX_TRACKED_SUBSCRIPTIONS = 2000
"""How many subscriptions' limits are remembered. The least recently used is evicted first."""

MAX_CACHED_RAISED_LIMITS = 256
MAX_CACHED_LOWERED_LIMITS = 64
"""How many recently used subscriptions keep their own share while they have no open request."""

SLOWDOWN_EXPIRY_SECONDS = 300.0
"""A subscription counts as slowed down for at most this long after its last failed request."""


@dataclass(slots=True)
class _AdaptiveConcurrencyLimit:
    share: int


class AdaptiveConcurrencyLimits:
    """Each subscription's share of one worker's slots. The caller must hold a lock.

    A share starts small and grows by one per success, up to ``maximum``. A timeout, 429 or
    5xx halves it, so a failing receiver slows down only itself. Subscriptions whose last attempt
    timed out get at most half of the slots between them, for which their tenants take turns.
    """

    def __init__(self, *, maximum: int, concurrency: int) -> None:
        self._max_share = maximum
        self._slots_for_timed_out = max(1, int(concurrency * HANGING_SLOT_FRACTION))
        self._limits: OrderedDict[UUID, _AdaptiveConcurrencyLimit] = OrderedDict()
        # The subscriptions whose last attempt failed.
        self._failing: OrderedDict[UUID, _AdaptiveConcurrencyLimit] = OrderedDict()
        # Those of them that timed out, each with its tenant.
        self._timed_out: dict[UUID, str | None] = {}
        # The recently used shares that have grown above the initial share, oldest first.
        self._grown_shares: dict[UUID, int] = {}
        self.first = min(INITIAL_SUBSCRIPTION_SHARE, maximum)

    def record_success(self, subscription_id: UUID, ceiling: int | None = None) -> int:
        """Raise a subscription's share by one slot after a success, and return the new share."""
        limit = self._get_or_create_limit(subscription_id)
        if limit.share < self._max_share:
            limit.share += 1
        if ceiling:
            limit.share = min(limit.share, ceiling)
        if self._failing.pop(subscription_id, None):
            self._timed_out.pop(subscription_id, None)
        self._cache_limit_if_raised(subscription_id, limit.share)
        return limit.share

    def record_failure(
        self, subscription_id: UUID, *, timed_out: bool, tenant: str | None = None
    ) -> None:
        """Halve a subscription's share after a failure, to a minimum of one slot."""
        limit = self._get_or_create_limit(subscription_id)
        limit.share = max(1, limit.share // 2)
        self._timed_out.pop(subscription_id, None)
        if timed_out:
            self._timed_out[subscription_id] = tenant
        self._failing[subscription_id] = limit
        self._failing.move_to_end(subscription_id)
        self._cache_limit_if_raised(subscription_id, limit.share)

    def share_of_subscription(self, subscription_id: UUID) -> int:
        """Return a subscription's share, regardless of the slots that other subscriptions use."""
        limit = self._limits.get(subscription_id)
        return self.first if limit is None else min(self._max_share, limit.share)

    @property
    def has_grown_shares(self) -> bool:
        """Whether successes have raised some subscription's share."""
        return bool(self._grown_shares)

    def shares_of_answering(self) -> dict[UUID, int]:
        """Return the shares of the subscriptions that succeeded last, and have not failed since."""
        return {id_: share for id_, share in self._grown_shares.items() if id_ not in self._failing}

    def non_default_shares(
        self, open_requests: Mapping[UUID, int], *, is_rationed: bool = False
    ) -> dict[UUID, int]:
        """Return the shares that differ from the initial share, given the open requests.

        Every claim sends these shares to the database, so a share that was not used recently is
        left out. It applies again once the subscription has an open request.
        """
        failed_lately = islice(reversed(self._failing.items()), MAX_CACHED_LOWERED_LIMITS)
        shares = {id_: limit.share for id_, limit in failed_lately if limit.share < self.first}
        shares |= {
            id_: share
            for id_ in open_requests
            if (share := self.share_of_subscription(id_)) != self.first
        }
        shares |= self._grown_shares
        if is_rationed:
            return shares
        timed_out_ids = self._timed_out_ids_in_fair_order()
        slots_left = self._slots_for_timed_out - sum(
            open_requests.get(id_, 0) for id_ in timed_out_ids
        )
        slots_each = 0
        if timed_out_ids and slots_left > 0:
            slots_each = -(-slots_left // len(timed_out_ids))
        for id_ in timed_out_ids:
            open_count = open_requests.get(id_, 0)
            shares[id_] = min(
                self._limits[id_].share, open_count + min(slots_each, max(0, slots_left))
            )
            slots_left -= max(0, shares[id_] - open_count)
        return shares

    def subscriptions_at_limit(self, open_requests: Mapping[UUID, int]) -> list[UUID]:
        """Return the subscriptions that may have reached their share."""
        return [
            id_
            for id_, count in open_requests.items()
            if count >= self.share_of_subscription(id_) or id_ in self._failing
        ]

    def _cache_limit_if_raised(self, subscription_id: UUID, share: int) -> None:
        self._grown_shares.pop(subscription_id, None)
        if share > self.first:
            put_with_eviction(
                self._grown_shares, subscription_id, share, limit=MAX_CACHED_RAISED_LIMITS
            )

    def _timed_out_ids_in_fair_order(self) -> list[UUID]:
        by_party: dict[SubscriptionOrTenantId, list[UUID]] = {}
        for id_, tenant in self._timed_out.items():
            by_party.setdefault(tenant or id_, []).append(id_)
        places = {id_: place for ids in by_party.values() for place, id_ in enumerate(ids)}
        return sorted(places, key=places.__getitem__)

    def _get_or_create_limit(self, subscription_id: UUID) -> _AdaptiveConcurrencyLimit:
        limit = self._limits.get(subscription_id)
        if limit is None:
            limit = self._limits[subscription_id] = _AdaptiveConcurrencyLimit(self.first)
            if len(self._limits) > MAX_TRACKED_SUBSCRIPTIONS:
                oldest, _ = self._limits.popitem(last=False)
                self._failing.pop(oldest, None)
                self._timed_out.pop(oldest, None)
                self._grown_shares.pop(oldest, None)
        self._limits.move_to_end(subscription_id)
        return limit


@dataclass(slots=True)
class _ConcurrencyBoost:
    share: float = MAX_UNBOOSTED_CONCURRENCY
    best_ms: float = math.inf
    used: int = 0  # the subscription's open requests right after its last claim
    is_behind: bool = False
    claimed_at: float = -math.inf
    barred_until: float = -math.inf


class ConcurrencyBoosts:
    """Shares above the usual concurrency, for receivers that keep up. The caller must hold a lock.

    A fully used share grows with each fast response, and shrinks by half a slot with each response
    that the receiver has queued. A failure ends the boost for ``SLOWDOWN_EXPIRY_SECONDS``. Boosted
    subscriptions divide ``slots`` between them, so others have room even if all of them hang.
    """

    def __init__(self, *, slots: int, clock: Callable[[], float]) -> None:
        self._slots = slots
        self._clock = clock
        self._boosts: dict[UUID, _ConcurrencyBoost] = {}  # least recently claimed first
        # The subscriptions that recently had at least MAX_UNBOOSTED_CONCURRENCY requests open.
        self._busy_boosts: dict[UUID, _ConcurrencyBoost] = {}

    def record_claim(
        self, subscription_id: UUID, open_count: int, now: float, *, is_behind: bool
    ) -> None:
        """Record how many requests a subscription has open after a claim."""
        existing = self._boosts.pop(subscription_id, None)
        boost = self._boosts[subscription_id] = existing or _ConcurrencyBoost()
        boost.used = open_count
        boost.claimed_at = now
        boost.is_behind = is_behind
        if open_count >= MAX_UNBOOSTED_CONCURRENCY:
            self._busy_boosts[subscription_id] = boost
        if len(self._boosts) > MAX_TRACKED_SUBSCRIPTIONS:
            oldest = next(iter(self._boosts))
            del self._boosts[oldest]
            self._busy_boosts.pop(oldest, None)

    def record_success(self, subscription_id: UUID, latency_ms: int) -> None:
        """Grow or shrink a share, depending on how long a response took."""
        if (boost := self._boosts.get(subscription_id)) is None:
            return
        boost.best_ms = min(boost.best_ms, latency_ms)
        limit = boost.best_ms * MAX_BOOST_LATENCY_RATIO + BOOST_LATENCY_TOLERANCE_MS
        if latency_ms > limit or boost.share > 2 * boost.used:
            boost.share = max(MAX_UNBOOSTED_CONCURRENCY, boost.share - 0.5)
        elif boost.used >= MAX_UNBOOSTED_CONCURRENCY and boost.claimed_at >= boost.barred_until:
            # Grow the share faster if even twice this latency would be within the limit, above
            # which the receiver is assumed to be queueing requests.
            may_double = 2 * latency_ms <= limit
            increment = 1 if may_double else 0.25
            boost.share = min(MAX_BOOSTED_CONCURRENCY, boost.share + increment)

    def record_failure(self, subscription_id: UUID) -> None:
        """End a subscription's boost, and allow no new boost for ``SLOWDOWN_EXPIRY_SECONDS``.

        Otherwise a receiver with a connection limit would fail every time the share regrows.
        """
        if boost := self._boosts.get(subscription_id):
            boost.share = MAX_UNBOOSTED_CONCURRENCY
            boost.barred_until = self._clock() + SLOWDOWN_EXPIRY_SECONDS

    def is_too_busy_for_claim(self, subscription_id: UUID, open_count: int) -> bool:
        """Return whether claims should skip a boosted subscription until half its share is free.

        Its backlog is then claimed in fewer, larger batches.
        """
        boost = (
            self._busy_boosts.get(subscription_id)
            if open_count > MAX_UNBOOSTED_CONCURRENCY
            else None
        )
        return (
            boost is not None
            and boost.is_behind
            and MAX_UNBOOSTED_CONCURRENCY < boost.share < 2 * open_count
        )

    def boosted_shares(self, open_requests: Mapping[UUID, int]) -> dict[UUID, int]:
        """Return the boosted shares, given each subscription's open requests."""
        cutoff = self._clock() - BOOST_IDLE_EXPIRY_SECONDS
        wanted_shares = {}
        for id_, boost in list(self._busy_boosts.items()):
            if boost.claimed_at < cutoff:
                boost.share = MAX_UNBOOSTED_CONCURRENCY
                boost.used = 0
            if boost.share > MAX_UNBOOSTED_CONCURRENCY:
                open_count = open_requests.get(id_, 0)
                wanted_shares[id_] = (
                    open_count if self.is_too_busy_for_claim(id_, open_count) else int(boost.share)
                )
            elif boost.used < MAX_UNBOOSTED_CONCURRENCY:
                del self._busy_boosts[id_]
        if not wanted_shares:
            return {}
        slots_each = self._slots // len(wanted_shares)
        if slots_each <= MAX_UNBOOSTED_CONCURRENCY:
            return {}
        boosted_requests = {
            id_: count for id_, count in open_requests.items() if count > MAX_UNBOOSTED_CONCURRENCY
        }
        slots_left = max(0, self._slots - sum(boosted_requests.values()))
        shares = {}
        for id_, maximum in wanted_shares.items():
            open_count = boosted_requests.get(id_, 0)
            share = min(maximum, slots_each, open_count + slots_left)
            if share > MAX_UNBOOSTED_CONCURRENCY:
                shares[id_] = share
                slots_left -= max(0, share - open_count)
        return shares
