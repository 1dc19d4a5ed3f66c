"""A share grows past the usual one only while its receiver keeps up, and leaves room for others."""

from datetime import UTC, datetime
from uuid import uuid4

import pytest

from fencepost.models import Lease
from fencepost.store.sending.leases import INITIAL_CLAIM_CURSOR, ClaimedDelivery, ClaimResult
from fencepost.store.sending.workers import EndpointSlowdownCause
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.shares import (
    BOOST_IDLE_EXPIRY_SECONDS,
    MAX_BOOSTED_CONCURRENCY,
    MAX_UNBOOSTED_CONCURRENCY,
    SLOWDOWN_EXPIRY_SECONDS,
)

SUB = uuid4()


class Backlog:
    """Claims all that a share allows, and answers it in rounds."""

    def __init__(self, share=None, concurrency=1000):
        self.now = 0.0
        self.in_flight = LeaseRegistry(
            concurrency=concurrency, share=share, backlog=9, clock=lambda: self.now
        )

    def claim(self, sub, due=1000, behind=()):
        room = self.in_flight.available_capacity(due)
        count = min(room.slots, room.shares.get(sub, room.share) - room.open_requests.get(sub, 0))
        leases = [Lease(uuid4(), "w", 1) for _ in range(count)]
        rows = tuple(
            ClaimedDelivery(one, sub, "a", sub, 0, 0, 5, None, is_suspect=False) for one in leases
        )
        claims = ClaimResult(
            rows,
            datetime.now(UTC),
            1,
            INITIAL_CLAIM_CURSOR,
            {},
            None,
            None,
            behind=frozenset(behind),
        )
        self.in_flight.register_claim_and_limit_hits(claims, until=0)
        return leases

    def rounds(self, count=20, latency=lambda _: 200, *, sub=SUB, due=1000):
        sizes = []
        for _ in range(count):
            leases = self.claim(sub, due)
            self.in_flight.remove_leases(leases)
            for _ in leases:
                self.in_flight.adapt_subscription_share(sub, None, latency_ms=latency(len(leases)))
            sizes.append(len(leases))
        return sizes


def test_a_share_grows_to_its_bound_while_latency_is_flat():
    sizes = Backlog().rounds()
    assert sizes[:7] == [2, 4, 8, 16, 32, 40, 50]
    assert sizes[-2:] == [MAX_BOOSTED_CONCURRENCY] * 2
    assert Backlog().rounds(9, lambda _: 5)[4:] == [32, 64, 128, 256, 400]


@pytest.mark.parametrize(
    ("ms_each", "maximum"), [(10, MAX_UNBOOSTED_CONCURRENCY), (1, 2 * MAX_UNBOOSTED_CONCURRENCY)]
)
def test_a_receiver_that_queues_requests_is_not_flooded(ms_each, maximum):
    assert max(Backlog().rounds(latency=lambda crowd: crowd * ms_each)) <= maximum


def test_a_boost_shrinks_when_latency_rises_and_that_is_no_slowdown():
    backlog = Backlog()
    backlog.rounds()
    assert backlog.rounds(6, lambda _: 900) == [400, 200, 100, 50, 32, 32]
    assert backlog.in_flight.slowed_down_subscriptions() == {}


@pytest.mark.parametrize("share", [1, 32, 100])
@pytest.mark.parametrize("latency", [lambda _: 1, lambda crowd: crowd * 10])
def test_a_configured_share_is_reached_and_never_passed(share, latency):
    assert max(Backlog(share).rounds(latency=latency)) == share


def test_a_share_that_is_not_used_does_not_grow():
    backlog = Backlog()
    backlog.rounds(due=20)
    assert backlog.rounds(1) == [MAX_UNBOOSTED_CONCURRENCY]


@pytest.mark.parametrize(
    ("behind", "answered", "claimed"), [([SUB], 199, 0), ([SUB], 200, 200), ([], 1, 1)]
)
def test_only_a_backlog_waits_until_half_its_share_is_free(behind, answered, claimed):
    backlog = Backlog()
    backlog.rounds()
    backlog.in_flight.remove_leases(backlog.claim(SUB, behind=behind)[:answered])
    assert backlog.in_flight.is_too_busy_for_claim(SUB) is (claimed == 0)
    assert len(backlog.claim(SUB)) == claimed


def test_a_boost_lapses_without_traffic():
    backlog = Backlog()
    backlog.rounds()
    backlog.now += BOOST_IDLE_EXPIRY_SECONDS + 1
    assert backlog.rounds(1) == [MAX_UNBOOSTED_CONCURRENCY]


def test_a_failure_ends_a_boost_and_the_slowdown_ends_at_the_usual_share():
    backlog = Backlog()
    backlog.rounds()
    backlog.in_flight.adapt_subscription_share(
        SUB, EndpointSlowdownCause("http_4xx", 429, has_retry_after=False)
    )
    assert backlog.in_flight.slowed_down_subscriptions()[SUB].share == 16
    assert backlog.rounds(3) == [16, 32, 32]
    assert backlog.in_flight.slowed_down_subscriptions() == {}
    backlog.now += SLOWDOWN_EXPIRY_SECONDS
    assert backlog.rounds(2) == [32, 40]


def test_boosted_receivers_that_hang_one_after_another_leave_room():
    backlog = Backlog()
    for sub in (uuid4(), uuid4(), uuid4()):
        backlog.rounds(sub=sub)
        backlog.claim(sub)
        backlog.now += BOOST_IDLE_EXPIRY_SECONDS + 1
    assert backlog.in_flight.slots_used == 500 + MAX_UNBOOSTED_CONCURRENCY


def test_worker_with_few_slots_never_boosts_a_share():
    assert max(Backlog(concurrency=64).rounds()) == MAX_UNBOOSTED_CONCURRENCY
