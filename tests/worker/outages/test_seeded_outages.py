"""Random series of receiver outages, route outages and holds, checked by the requests received."""

import os
import random
from datetime import timedelta
from itertools import pairwise

import pytest

from fencepost.models import AttemptResult, ErrorClass
from support.outages import HOUR, OK, UNAVAILABLE, use_shortlists

pytestmark = pytest.mark.slow

FIRST_SEED = int(os.environ.get("TEST_SEED", "0"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("TEST_OUTAGES", "6")))
TENANTS = [f"t{n}" for n in range(6)]
TYPES = ["a.one", "b.two", "c.three"]
HOST = "t0.example"
REFUSED = AttemptResult(None, ErrorClass.CONNECT)
HANGS = AttemptResult(None, ErrorClass.TIMEOUT, latency_ms=15_000)
LIMITED = AttemptResult(429, headers=(("Retry-After", "20"),))


def longest_delay_of_the_release_before(age):
    """Its delays double from 15 s to 12 h, and the earlier ones may all have been halved."""
    delay = timedelta(seconds=15)
    while (age := age - delay / 2) >= timedelta():
        delay = min(2 * delay, timedelta(hours=12))
    return delay


class Story:
    def __init__(self, receivers, rng):
        self.receivers, self.simulation, self.rng = receivers, receivers.simulation, rng
        self.published = {}
        limits = rng.choice([{}, {}, {"max_in_flight": 2}, {"rate_limit_per_second": 20}])
        for tenant in TENANTS:
            receivers.add(f"{tenant}.example", tenant=tenant, **limits)

    @property
    def missing(self):
        return self.published.keys() - self.receivers.arrivals.keys()

    def publish(self, count, tenants=TENANTS[:1]):
        for tenant in tenants:
            ids = self.receivers.publish(count, self.rng.choice(TYPES), tenant)
            self.published |= dict.fromkeys(ids, self.simulation.now)

    def go_on(self, seconds):
        """Events keep coming, and workers crash."""
        for _ in range(3):
            self.publish(self.rng.choice([0, 1, 8]))
            if self.rng.random() < 0.2:
                self.simulation.crash(self.rng.choice(self.simulation.workers))
                self.receivers.run()
            self.receivers.run(seconds / 3, every=seconds / 3)

    def answer_at_host(self, reply):
        self.receivers.answer(lambda request: reply(request) if request.host == HOST else OK)

    def their_outage(self):
        receivers, rng = self.receivers, self.rng
        failure = rng.choice([UNAVAILABLE, REFUSED, HANGS])
        self.answer_at_host(lambda _: failure)
        self.publish(count := rng.choice([1, 4, 15]))
        receivers.run(160)
        receivers.requests.clear()
        self.go_on(rng.choice([180, 8 * HOUR, 71 * HOUR]))
        if rng.random() < 0.3:
            self.hold(types=TYPES)
        times = [each.at for each in receivers.requests if each.host == HOST]
        if count > 1:
            assert all(b - a > timedelta(seconds=55) for a, b in pairwise(times))
        if rng.random() < 0.5:
            self.shaky_return()

    def shaky_return(self):
        def fails_at_random(_):
            return self.rng.choice([OK, OK, UNAVAILABLE])

        def limits_the_rate(request):
            second_ago = request.at - timedelta(seconds=1)
            recent = sum(at > second_ago for at in self.receivers.arrivals.values())
            return LIMITED if recent >= 3 else OK

        def fails_first_attempts(request):
            return UNAVAILABLE if request.attempt == 1 else OK

        self.answer_at_host(
            self.rng.choice([fails_at_random, limits_the_rate, fails_first_attempts])
        )
        self.receivers.run(180)

    def our_outage(self):
        receivers = self.receivers
        told = "SELECT id FROM webhook_incidents WHERE told_at IS NOT NULL ORDER BY id"
        told_before = receivers.column(told)
        receivers.answer(self.rng.choice([REFUSED, HANGS, AttemptResult(None, ErrorClass.DNS)]))
        self.publish(3, TENANTS)
        receivers.run(60)
        self.go_on(self.rng.choice([900, 6 * 24 * HOUR]))
        assert receivers.column(told) == told_before
        assert receivers.down == []

    def hold(self, types=None):
        receivers = self.receivers
        types = types or self.rng.sample(TYPES, 2)
        receivers.hold(*types)
        before = len(receivers.requests)
        self.go_on(self.rng.choice([300, 30 * HOUR]))
        assert [each for each in receivers.requests[before:] if each.type in types] == []
        receivers.release_holds()

    def recover(self):
        receivers = self.receivers
        receivers.answer(OK)
        back_at = self.simulation.now
        receivers.run(120)
        for event in sorted(self.missing, key=self.published.get, reverse=True):
            if event in self.missing:
                due_by = back_at + longest_delay_of_the_release_before(
                    back_at - self.published[event]
                )
                self.simulation.wait(max(0, (due_by - self.simulation.now).total_seconds()))
                receivers.run(15, every=3)
            assert event not in self.missing
        assert receivers.dead == []


@pytest.mark.parametrize("seed", SEEDS)
def test_after_each_outage_every_event_arrives_in_time(receivers, seed, monkeypatch):
    if seed % 2:
        use_shortlists(monkeypatch)
    if seed % 3 == 1:
        monkeypatch.setattr("fencepost.worker.sending.in_flight.LeaseRegistry.is_congested", True)
    rng = random.Random(seed)
    story = Story(receivers, rng)
    for trouble in rng.choices([story.their_outage, story.our_outage, story.hold], [3, 2, 1], k=3):
        trouble()
        story.recover()
        story.publish(1, TENANTS)
        receivers.run(20)
        pause = rng.choice([20, HOUR])
        receivers.run(pause, every=pause)
