"""A worker's bookkeeping: the leases it holds, and how many more it may claim.

A "slot" is room for one open request. A subscription's "share" is how many slots it may use. A
"turn" is how many deliveries a tenant may start in one claim.
"""

import math
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice
from typing import Final
from uuid import UUID

from fencepost.caches import put_with_eviction
from fencepost.deliveries.crashes import EXPIRIES_UNTIL_CLAIMED_ALONE
from fencepost.models import ErrorClass, Lease
from fencepost.store.sending.leases import (
    ClaimedDelivery,
    ClaimResult,
    FreeWorkerCapacity,
    SubscriptionOrTenantId,
)
from fencepost.store.sending.successors import Succession
from fencepost.store.sending.workers import EndpointSlowdownCause, EndpointSlowdownReport
from fencepost.worker.sending.shares import (
    HANGING_SLOT_FRACTION,
    MAX_CACHED_LOWERED_LIMITS,
    MAX_TRACKED_SUBSCRIPTIONS,
    MAX_UNBOOSTED_CONCURRENCY,
    SLOWDOWN_EXPIRY_SECONDS,
    AdaptiveConcurrencyLimits,
    ConcurrencyBoosts,
)
from fencepost.worker.sending.slow_start import SlowStarts
from fencepost.worker.sending.turns import BUSY_FROM_REQUESTS, FULL_TURN, Turns

DELIVERY_WAIT_REASON_TTL = timedelta(minutes=10)
"""How long to remember that a subscription hit a limit. Every claim sends these records to SQL."""

MIN_IN_FLIGHT_TO_BATCH_FAILURES = 32
"""From this many open requests on, failures are also written in batches, which now fill quickly."""

MAX_DEFERRED_OUTCOMES = 10_000
"""Up to this many outcomes may wait on locked or refused rows without holding up new claims."""

RECENT_LIMIT_HIT_WINDOW_SECONDS = 60.0
"""How long to remember that a concurrency limit or ordering made deliveries wait for others."""

SUSPECT_CLAIM_INTERVAL_SECONDS = 0.5
"""How long after claiming suspects (deliveries that may crash workers) no more are claimed.

Their outcomes end the wait early. A suspect that must run alone blocks other suspects until its
outcome, because one more crash may send it to the DLQ.
"""

MIN_SUBSCRIPTIONS_TO_CONGEST = 16
CONGESTED_AFTER_SECONDS: Final = 2.0
"""A worker is congested if a quarter of its slots have waited this long, for as many endpoints."""

_SLOTS_PER_SPARE_SLOT: Final = 32
"""A burst can fill the slots before it is known to hang, so a few are kept for that case."""


@dataclass(slots=True)
class LeasedDelivery:
    """A delivery that this process has leased."""

    claimed: ClaimedDelivery
    until: float
    """Local time after which the lease is no longer renewed, unless its outcome is known."""
    is_lost: bool = False
    is_settling: bool = False
    """The outcome is known. The lease is renewed until it is written."""
    since: float = math.inf


@dataclass(slots=True)
class _EndpointSlowdownState:
    share_before: int
    since: float
    failure: EndpointSlowdownCause
    failed_at: float


class LeaseRegistry:
    """Thread-safe registry of the leases that this process holds.

    Args:
        concurrency: maximum number of open requests.
        share: maximum number of open requests per subscription, or None to allow boosts.
        backlog: number of unwritten outcomes above which claiming stops.
    """

    def __init__(
        self, *, concurrency: int, share: int | None, backlog: int, clock: Callable[[], float]
    ) -> None:
        self.concurrency = concurrency
        # One subscription gets at most 3/4 of the worker's concurrent requests, so that a hanging
        # receiver cannot block all other subscriptions.
        maximum = min(share or MAX_UNBOOSTED_CONCURRENCY, concurrency - concurrency // 4)
        self._shares = AdaptiveConcurrencyLimits(maximum=maximum, concurrency=concurrency)
        boosted_slots = 0 if share else int(concurrency * HANGING_SLOT_FRACTION)
        self._boosts = ConcurrencyBoosts(slots=boosted_slots, clock=clock)
        self._slow_starts = SlowStarts(clock)
        self._max_unwritten_outcomes = backlog
        self._clock = clock
        self._leases: dict[Lease, LeasedDelivery] = {}
        # For each leased suspect, the time until which no other suspect is claimed.
        self._suspects: dict[Lease, float] = {}
        # Open requests by subscription. Tests are left out, because they use none of its share.
        self._requests_by_subscription: Counter[UUID] = Counter()
        self._requests_by_tenant: Counter[str] = Counter()  # open requests by tenant
        self._turns = Turns(clock, slots=concurrency)
        self._last_tenantless_subscription: UUID | None = None
        self._open_requests = 0
        self._ended_requests = 0
        self._limit_hit_until: dict[SubscriptionOrTenantId, float] = {}
        self._wait_reasons: dict[SubscriptionOrTenantId, tuple[str, datetime]] = {}
        self._slots_full_at: datetime | None = None
        self._deferred_outcomes = 0
        self._slowdowns: dict[UUID, _EndpointSlowdownState] = {}
        self._claims_paused_until: dict[UUID, float] = {}
        self._subscriptions_at_limit: set[UUID] = set()
        # The leases that have an outcome, but keep their slot for a successor until it is written.
        self._kept_slots: set[Lease] = set()
        self._kept_by_subscription: Counter[UUID] = Counter()
        self._has_tenants = False
        self.has_eased = False
        """Whether a slot was freed for a subscription that a claim found at its limit."""
        self._lock = threading.Lock()
        self._lease_removed = threading.Condition(self._lock)

    def available_capacity(
        self,
        max_slots: int,
        *,
        is_rationed: bool = False,
        only_answering: bool = False,
    ) -> FreeWorkerCapacity:
        """Return the free capacity, which is zero while too many outcomes are unwritten.

        With ``is_rationed``, the caller itself limits the slots of endpoints that may hang.
        """
        with self._lock:
            running = self._open_requests
            is_behind = (
                len(self._leases) - running - self._deferred_outcomes > self._max_unwritten_outcomes
            )
            free = self.concurrency - running
            if not is_rationed:
                max_slots = min(max_slots, max(0, free - self._spare_slots))
            open_requests = dict(self._requests_by_subscription)
            boosted = self._boosts.boosted_shares(open_requests)
            if only_answering:
                default_share = 0
                shares = self._shares.shares_of_answering() | boosted
                open_requests = {
                    id_: open_requests[id_] for id_ in shares.keys() & open_requests.keys()
                }
            else:
                default_share = 1 if is_rationed else self._shares.first
                shares = (
                    self._shares.non_default_shares(open_requests, is_rationed=is_rationed)
                    | boosted
                )
            now = self._clock()
            if self._claims_paused_until:
                self._claims_paused_until = {
                    id_: at for id_, at in self._claims_paused_until.items() if at > now
                }
                shares |= dict.fromkeys(self._claims_paused_until, 0)
            return FreeWorkerCapacity(
                slots=0 if is_behind else min(max_slots, free),
                share=default_share,
                shares=shares,
                open_requests=open_requests,
                waited=dict(self._wait_reasons),
                slots_full_at=self._slots_full_at,
                may_take_suspect=all(until <= now for until in self._suspects.values()),
                free=free,
                tenant_room=self._tenant_claim_limit(open_requests=0),
                tenant_rooms=self._claim_limits_by_tenant(),
                common_room=min(
                    self._free_slots_for_tenant(self._tenantless_request_count),
                    self._tenantless_claim_limit(boosted),
                ),
                has_short_turns=self._turns.of_tenant() < FULL_TURN // 2,
            )

    def take_busy_count(self) -> int:
        """Return how many requests ended since the last call, or 0 if half the slots are free."""
        with self._lock:
            ended = self._ended_requests
            self._ended_requests = 0
            return ended if self._open_requests > self.concurrency / 2 else 0

    def fan_out_turn(self) -> int:
        """Return how many events of one tenant's backlog a fan-out takes."""
        with self._lock:
            return self._turns.of_fan_out()

    def record_round_trip(self, seconds: float) -> None:
        """Record how long a light statement took. Turns grow with the distance to the database."""
        with self._lock:
            self._turns.record_round_trip(seconds)

    @property
    def is_congested(self) -> bool:
        """Whether so many endpoints keep their requests waiting that they could take every slot."""
        with self._lock:
            if not self._is_crowded:
                return False
            leased = next(islice(self._leases.values(), self.concurrency // 4 - 1, None))
            return self._clock() - leased.since >= CONGESTED_AFTER_SECONDS

    def list_answering(self) -> tuple[Collection[UUID], int]:
        """Return the subscriptions that succeeded most recently, and the slots that others use."""
        with self._lock:
            answering = self._shares.shares_of_answering()
            theirs = sum(self._requests_by_subscription.get(id_, 0) for id_ in answering)
            return answering, self._open_requests - theirs

    def note_subscriptions_at_limit(self, *, is_new_pass: bool) -> None:
        """Record the subscriptions at their concurrency limit. Each full scan starts afresh."""
        with self._lock:
            if is_new_pass:
                self._subscriptions_at_limit = set()
                self.has_eased = False
            self._subscriptions_at_limit.update(
                self._shares.subscriptions_at_limit(self._requests_by_subscription)
            )

    @property
    def has_recently_hit_limit(self) -> bool:
        """Whether a concurrency limit or ordering has recently made deliveries wait for others."""
        return bool(self._limit_hit_until)

    def register_claim_and_limit_hits(
        self, claims: ClaimResult, *, until: float
    ) -> Sequence[ClaimedDelivery]:
        """Register a claim's leases, and record which subscriptions and tenants hit which limit."""
        leased = self.register_claim(claims, until=until)
        with self._lock:
            self._has_tenants = claims.has_tenants
            cutoff = claims.now - DELIVERY_WAIT_REASON_TTL
            self._wait_reasons = {
                id_: wait for id_, wait in self._wait_reasons.items() if wait[1] > cutoff
            }
            boosted = self._boosts.boosted_shares(self._requests_by_subscription)
            for subscription_id, open_requests in self._requests_by_subscription.items():
                share = boosted.get(subscription_id) or self._shares.share_of_subscription(
                    subscription_id
                )
                # One request proves no wait, and thousands of failing endpoints have just one.
                if open_requests >= share and (
                    open_requests > 1 or len(self._wait_reasons) < MAX_CACHED_LOWERED_LIMITS
                ):
                    self._record_wait_reason(subscription_id, "slot", claims.now)
            for tenant, room in self._claim_limits_by_tenant().items():
                if room == 0:
                    self._record_wait_reason(tenant, "slot", claims.now)
            for party, reason in claims.kept_back.items():
                self._record_wait_reason(party, reason, claims.now)
            self._record_non_rate_limit_hits(
                id_ for id_, reason in claims.kept_back.items() if reason != "rate"
            )
            return leased

    def register_claim(self, claims: ClaimResult, *, until: float) -> Sequence[ClaimedDelivery]:
        """Register a committed claim and return the deliveries that may be sent.

        Their leases are renewed up to the local time ``until``. A failover that loses commits can
        reissue a token; if its first request is still open, the duplicate lease is left to expire.
        """
        with self._lock:
            leased = self._register_leases(claims.claimed, claims.behind, until)
            if self._open_requests >= self.concurrency - self._spare_slots:
                self._slots_full_at = claims.now
            return leased

    def adapt_subscription_share(
        self,
        subscription_id: UUID,
        failure: EndpointSlowdownCause | None,
        *,
        tenant: str | None = None,
        latency_ms: int | None = None,
        is_catching_up: bool = False,
    ) -> None:
        """Adjust a subscription's share after a response. Only a 2xx has a ``latency_ms``."""
        with self._lock:
            slowdown = self._slowdowns.get(subscription_id)
            if failure is None:
                ceiling = self._slow_starts.record_success(
                    subscription_id, latency_ms, is_catching_up=is_catching_up
                )
                share = self._shares.record_success(subscription_id, ceiling)
                if latency_ms is not None:
                    self._boosts.record_success(subscription_id, latency_ms)
                if slowdown and share >= slowdown.share_before:
                    del self._slowdowns[subscription_id]
                return
            self._slow_starts.record_failure(subscription_id)
            now = self._clock()
            if slowdown:
                slowdown.failure = failure
                slowdown.failed_at = now
            elif len(self._slowdowns) < MAX_TRACKED_SUBSCRIPTIONS:
                share = self._shares.share_of_subscription(subscription_id)
                self._slowdowns[subscription_id] = _EndpointSlowdownState(share, now, failure, now)
            timed_out = failure.error == ErrorClass.TIMEOUT
            self._shares.record_failure(subscription_id, timed_out=timed_out, tenant=tenant)
            self._boosts.record_failure(subscription_id)

    def reduce_subscription_share(
        self, subscription_id: UUID, *, tenant: str | None = None
    ) -> None:
        """Reduce a subscription's share as after a timeout, although its receiver did not fail."""
        with self._lock:
            self._shares.record_failure(subscription_id, timed_out=True, tenant=tenant)
            self._boosts.record_failure(subscription_id)

    def pause_subscription_claims(self, subscription_id: UUID, seconds: float) -> None:
        """Claim nothing for a subscription for at least ``seconds``, apart from tests."""
        with self._lock:
            paused_until = self._claims_paused_until.get(subscription_id, -math.inf)
            self._claims_paused_until[subscription_id] = max(paused_until, self._clock() + seconds)

    def slowed_down_subscriptions(self) -> dict[UUID, EndpointSlowdownReport]:
        """Return the subscriptions that failed recently and have not regained their share."""
        with self._lock:
            cutoff = self._clock() - SLOWDOWN_EXPIRY_SECONDS
            self._slowdowns = {id_: s for id_, s in self._slowdowns.items() if s.failed_at > cutoff}
            return {
                id_: EndpointSlowdownReport(
                    slowdown.since, self._shares.share_of_subscription(id_), slowdown.failure
                )
                for id_, slowdown in self._slowdowns.items()
            }

    def free_slot_of_lease(self, lease: Lease) -> bool:
        """Free the slot of a finished delivery and return whether its lease was lost."""
        with self._lock:
            leased = self._leases[lease]
            if not leased.is_settling:
                leased.is_settling = True
                self._decrement_open_requests(leased.claimed)
            return leased.is_lost

    def keep_slot_for_successor(self, lease: Lease) -> bool:
        """Keep a success's slot if its subscription waits for it at a limit. Return whether so."""
        if not self._limit_hit_until:
            return False
        with self._lock:
            leased = self._leases[lease]
            if leased.is_settling or leased.is_lost or not self._may_pass_on_slot(leased.claimed):
                return False
            leased.is_settling = True
            self._kept_slots.add(lease)
            self._kept_by_subscription[leased.claimed.subscription_id] += 1
            return True

    @property
    def has_kept_slots(self) -> bool:
        """Whether any outcome that is not written yet has kept its slot."""
        return bool(self._kept_slots)

    def may_others_join(self, lease: Lease) -> bool:
        """Return whether a lease has kept its slot, and other requests still await an answer."""
        kept = self._kept_slots
        return bool(kept) and lease in kept and self._open_requests > len(kept)

    def awaits_siblings(self, lease: Lease) -> bool:
        """Return whether a lease's subscription has requests that still await an answer."""
        with self._lock:
            id_ = self._leases[lease].claimed.subscription_id
            return self._requests_by_subscription[id_] > self._kept_by_subscription[id_]

    def list_slots_to_pass_on(self, leases: Iterable[Lease]) -> dict[Lease, ClaimedDelivery]:
        """Return those of these leases that have kept a slot, and may still pass it on."""
        with self._lock:
            kept = (self._leases[lease].claimed for lease in self._kept_slots.intersection(leases))
            return {each.lease: each for each in kept if self._may_pass_on_slot(each)}

    def pass_on_slots(
        self, leases: Iterable[Lease], successors: Succession, *, until: float
    ) -> Sequence[ClaimedDelivery]:
        """Free the slots that these leases have kept, and then do as ``register_claim`` does."""
        with self._lock:
            for lease in self._kept_slots.intersection(leases):
                self._kept_slots.remove(lease)
                claimed = self._leases[lease].claimed
                _decrement_and_drop_if_zero(self._kept_by_subscription, claimed.subscription_id)
                self._decrement_open_requests(claimed)
            return self._register_leases(successors.claimed, successors.behind, until)

    def _may_pass_on_slot(self, claimed: ClaimedDelivery) -> bool:
        """Return whether a limit is in the way, and a claim would have room for one more.

        So nobody waits for a slot that is passed on: when slots run short, claims divide them.
        """
        id_, tenant = claimed.subscription_id, claimed.tenant
        if id_ not in self._limit_hit_until and tenant not in self._limit_hit_until:
            return False
        of_tenant = self._requests_by_tenant[tenant] if tenant else self._tenantless_request_count
        has_slots_to_spare = self._open_requests < self.concurrency - self._spare_slots and (
            not self._has_tenants or self._free_slots_for_tenant(of_tenant) > 0
        )
        return (
            not claimed.is_test
            and id_ not in self._claims_paused_until
            and self._requests_by_subscription[id_] <= self._shares.share_of_subscription(id_)
            and has_slots_to_spare
        )

    def is_too_busy_for_claim(self, subscription_id: UUID) -> bool:
        """Return whether a subscription has so many open requests that a claim would skip it."""
        with self._lock:
            return self._boosts.is_too_busy_for_claim(
                subscription_id, self._requests_by_subscription.get(subscription_id, 0)
            )

    def set_deferred_outcome_count(self, count: int) -> None:
        """Record how many outcomes wait on locked or refused rows. These do not block claiming."""
        with self._lock:
            self._deferred_outcomes = min(count, MAX_DEFERRED_OUTCOMES)

    def may_outcome_wait_for_batch(self, lease: Lease, *, is_urgent: bool = True) -> bool:
        """Return whether an outcome can wait to be batched with others.

        It cannot if other deliveries wait for it because of a global limit or ordering. With few
        open requests an urgent one cannot either, since a retry's delay starts when it is written.
        """
        unwritten_outcomes = len(self._leases) - self._open_requests - self._deferred_outcomes
        if 2 * unwritten_outcomes > self._max_unwritten_outcomes:
            # Write it now: claims stop when too many outcomes are unwritten, and that is near.
            return False
        if not (is_urgent or self._limit_hit_until):
            return True
        with self._lock:
            if self._open_requests < MIN_IN_FLIGHT_TO_BATCH_FAILURES and is_urgent:
                return False
            if (leased := self._leases.get(lease)) is None:
                return False
            limited = (leased.claimed.subscription_id, leased.claimed.tenant)
            return not any(each in self._limit_hit_until for each in limited)

    def remove_leases(self, leases: Iterable[Lease]) -> list[UUID | None]:
        """Remove leases. Return each one's subscription id, or None if it is a test or unknown."""
        subscription_ids: list[UUID | None] = []
        with self._lock:
            for lease in leases:
                leased = self._leases.pop(lease, None)
                if self._suspects:
                    self._suspects.pop(lease, None)
                is_real = leased is not None and not leased.claimed.is_test
                subscription_id = leased.claimed.subscription_id if leased and is_real else None
                subscription_ids.append(subscription_id)
                if leased is not None and not leased.is_settling:
                    self._decrement_open_requests(leased.claimed)
            self._lease_removed.notify_all()
        return subscription_ids

    def keep_renewing_lease_until(self, lease: Lease, *, until: float) -> None:
        """Keep renewing a lease up to the local time ``until``.

        A request's deadline starts when it is sent, which may be long after the claim.
        """
        with self._lock:
            self._leases[lease].until = until

    def leases_finished_or_gone(self, leases: Iterable[Lease]) -> list[Lease]:
        """Return the given leases that already have an outcome or are gone."""
        with self._lock:
            return [
                lease
                for lease in leases
                if not (leased := self._leases.get(lease)) or leased.is_settling
            ]

    def mark_leases_lost(self, leases: Iterable[Lease]) -> list[Lease]:
        """Mark leases as lost and return the newly lost ones.

        Leases are compared, not delivery ids: the process may have claimed a delivery again.
        """
        with self._lock:
            lost = [
                leased
                for lease in leases
                if (leased := self._leases.get(lease))
                and not leased.is_lost
                and not leased.is_settling
            ]
            for leased in lost:
                leased.is_lost = True
            return [leased.claimed.lease for leased in lost]

    def leases_to_renew(self) -> list[Lease]:
        """Return the leases that the heartbeat should renew.

        An open request is renewed until its deadline. A known outcome is renewed until it is
        written, however long that takes, so that a finished request is not sent again.
        """
        now = self._clock()
        with self._lock:
            return [
                lease
                for lease, leased in self._leases.items()
                if not leased.is_lost and (leased.is_settling or leased.until > now)
            ]

    @property
    def slots_used(self) -> int:
        """The number of leases that have no outcome yet."""
        with self._lock:
            return self._open_requests

    @property
    def tenantless_free_slot_count(self) -> int:
        """How many more requests all subscriptions without a tenant may open, if tenants exist."""
        with self._lock:
            return self._free_slots_for_tenant(self._tenantless_request_count)

    def seconds_to_last_deadline(self) -> float:
        """Return the seconds until the lease of the last open request is no longer renewed."""
        now = self._clock()
        with self._lock:
            ends = (leased.until for leased in self._leases.values() if not leased.is_settling)
            return max(ends, default=now) - now

    def wait_until_no_leases(self, timeout: float) -> bool:
        """Wait until no lease is left. Return False on timeout."""
        with self._lock:
            return self._lease_removed.wait_for(lambda: not self._leases, timeout)

    def _register_leases(
        self, claims: Sequence[ClaimedDelivery], behind: Collection[UUID], until: float
    ) -> list[ClaimedDelivery]:
        leased = [claimed for claimed in claims if claimed.lease not in self._leases]
        now = self._clock()
        for claimed in leased:
            self._leases[claimed.lease] = LeasedDelivery(claimed, until, since=now)
            if claimed.is_suspect:
                is_alone = claimed.expiries >= EXPIRIES_UNTIL_CLAIMED_ALONE
                self._suspects[claimed.lease] = (
                    math.inf if is_alone else now + SUSPECT_CLAIM_INTERVAL_SECONDS
                )
            if claimed.tenant is not None:
                self._requests_by_tenant[claimed.tenant] += 1
                if self._requests_by_tenant[claimed.tenant] >= BUSY_FROM_REQUESTS:
                    self._turns.record_busy(claimed.tenant, now)
            else:
                self._last_tenantless_subscription = claimed.subscription_id
            self._turns.record_lease(claimed.tenant, now)
        counts = Counter([claimed.subscription_id for claimed in leased if not claimed.is_test])
        for id_, count in counts.items():
            self._requests_by_subscription[id_] += count
            self._boosts.record_claim(
                id_, self._requests_by_subscription[id_], now, is_behind=id_ in behind
            )
        self._open_requests += len(leased)
        return leased

    @property
    def _is_crowded(self) -> bool:
        threshold = max(MIN_SUBSCRIPTIONS_TO_CONGEST, self.concurrency // 4)
        return len(self._requests_by_subscription) >= threshold

    @property
    def _spare_slots(self) -> int:
        """The last few slots. They are given out only once few endpoints hold all the others."""
        spare = self.concurrency // _SLOTS_PER_SPARE_SLOT if self._shares.has_grown_shares else 0
        has_others = self._open_requests < self.concurrency - spare
        return spare if has_others or self._is_crowded else 0

    @property
    def _tenantless_request_count(self) -> int:
        """The number of open requests of subscriptions without a tenant."""
        return self._open_requests - self._requests_by_tenant.total()

    def _tenantless_claim_limit(self, boosted: Mapping[UUID, int]) -> int:
        """Return how many deliveries the subscriptions without a tenant may start in one claim.

        The reduced limit is at least the share of the last such subscription, so that a
        subscription that receives all tenants' events can keep up.
        """
        turn = self._turns.of_tenantless()
        if turn == FULL_TURN or (last := self._last_tenantless_subscription) is None:
            return turn
        return max(turn, boosted.get(last) or self._shares.share_of_subscription(last))

    def _free_slots_for_tenant(self, open_requests: int) -> int:
        """Return how many more requests a tenant may start, given how many it has open.

        A tenant uses at most twice as many slots as remain free. All subscriptions without a tenant
        count as one tenant.
        """
        free_slots = self.concurrency - self._open_requests
        minimum = 0 if open_requests else 1
        return max(minimum, (2 * free_slots - open_requests) // 3)

    def _tenant_claim_limit(self, open_requests: int) -> int:
        return min(self._turns.of_tenant(), self._free_slots_for_tenant(open_requests))

    def _claim_limits_by_tenant(self) -> dict[str, int]:
        rooms = {
            count: self._tenant_claim_limit(count)
            for count in set(self._requests_by_tenant.values())
        }
        return {tenant: rooms[count] for tenant, count in self._requests_by_tenant.items()}

    def _record_wait_reason(
        self, party: SubscriptionOrTenantId, reason: str, now: datetime
    ) -> None:
        put_with_eviction(self._wait_reasons, party, (reason, now), limit=MAX_TRACKED_SUBSCRIPTIONS)

    def _record_non_rate_limit_hits(self, parties: Iterable[SubscriptionOrTenantId]) -> None:
        now = self._clock()
        recent = {id_: until for id_, until in self._limit_hit_until.items() if until > now}
        self._limit_hit_until = recent | dict.fromkeys(
            parties, now + RECENT_LIMIT_HIT_WINDOW_SECONDS
        )

    def _decrement_open_requests(self, claimed: ClaimedDelivery) -> None:
        self._open_requests -= 1
        self._ended_requests += 1
        if claimed.is_test:
            self.has_eased = True  # another test may be waiting for this one
        else:
            self.has_eased |= claimed.subscription_id in self._subscriptions_at_limit
            _decrement_and_drop_if_zero(self._requests_by_subscription, claimed.subscription_id)
        if claimed.tenant is not None:
            _decrement_and_drop_if_zero(self._requests_by_tenant, claimed.tenant)


def _decrement_and_drop_if_zero[KeyT](counts: Counter[KeyT], key: KeyT) -> None:
    if remaining := counts.pop(key) - 1:
        counts[key] = remaining
