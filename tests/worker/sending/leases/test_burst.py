"""One tenant's burst beside a quiet tenant, on a clock that only statements and requests move."""

from contextlib import closing
from random import Random

import psycopg
import pytest

from fencepost.models import AttemptResult
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.turns import FULL_TURN, SHORT_TENANTLESS_TURN, SHORT_TURN, Turns
from support.site import Site
from support.workers import SteppedWorker

STATEMENT_SECONDS = 0.0005
REQUEST_SECONDS = 0.00015
PUBLISH = "SELECT webhook_publish(%(t)s, '{}', tenant => %(t)s) FROM generate_series(1, %(n)s)"


class Clock:
    def __init__(self):
        self.now = 0.0
        self.round_trip = 0.0


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def site(superuser_url, settings, keyring, endpoint_keyring, clock, monkeypatch):
    execute = psycopg.Cursor.execute
    sent = []

    def execute_from_afar(cursor, *args, **options):
        clock.now += clock.round_trip + STATEMENT_SECONDS
        return execute(cursor, *args, **options)

    def send(request):
        clock.now += REQUEST_SECONDS
        sent.append(request)

    monkeypatch.setattr(psycopg.Cursor, "execute", execute_from_afar)
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    # A backlog is searched once it is overdue in real time.
    monkeypatch.setattr(
        "fencepost.worker.sending.claim.find_first_live_positions", lambda *_, **__: {}
    )
    with (
        psycopg.connect(superuser_url, autocommit=True) as db,
        closing(ReconnectingDbConnection(superuser_url, name="test", prefers_indexes=True)) as link,
    ):
        chosen = settings(
            superuser_url, lease_seconds=600, concurrency=1000, max_in_flight_per_subscription=400
        )
        worker = SteppedWorker(
            chosen, link, name="w", clock=lambda: clock.now, rng=Random(1), on_request=send
        )
        site = Site(db, worker, keyring, endpoint_keyring, sent)
        site.subscribe("big", "big")
        site.subscribe("quiet", "quiet")
        for (id_,) in db.execute("SELECT id FROM webhook_subscriptions"):
            for _ in range(FULL_TURN):
                worker.in_flight.adapt_subscription_share(id_, None)
        site.claim_until_idle()
        with closing(worker):
            yield site


def leave_to_claims(site, tenant, events):
    site.db.execute(PUBLISH, {"t": tenant, "n": events})
    while site.db.execute("SELECT 1 FROM webhook_tenant_outbox LIMIT 1").fetchone():
        site.worker.fan_out_without_room()


def claim(site, clock):
    """Return how many requests one claim starts, and its seconds."""
    began = clock.now
    site.worker.steps["claim"]()
    leases = list(site.worker.transport.open)
    for lease in leases:
        site.worker.transport.answer(lease, AttemptResult(200))
    return len(leases), clock.now - began


@pytest.mark.slow
@pytest.mark.parametrize(("round_trip", "longest_wait"), [(0, 0.015), (0.002, 0.03), (0.02, 0.16)])
def test_a_burst_keeps_its_rate_beside_a_quiet_tenant(site, clock, round_trip, longest_wait):
    clock.round_trip = round_trip
    leave_to_claims(site, "quiet", 1)
    _, wait_alone = claim(site, clock)
    clock.now += 3
    leave_to_claims(site, "big", 2 * FULL_TURN)
    requests, seconds = claim(site, clock)
    assert requests == FULL_TURN
    rate_alone = requests / seconds

    leave_to_claims(site, "quiet", 1)
    claim(site, clock)
    assert site.count()["quiet"] == 2
    leave_to_claims(site, "quiet", 1)
    requests, seconds = claim(site, clock)
    assert site.count()["quiet"] == 3
    assert requests / seconds >= 0.7 * rate_alone
    assert seconds <= max(2 * wait_alone, longest_wait)


def test_turn_size_grows_with_database_latency_but_ignores_an_outlier():
    turns = Turns(lambda: 0.0, slots=1000)
    turns.record_lease("big", 0)
    turns.record_lease("quiet", 0)
    turns.record_round_trip(0)
    turns.record_round_trip(1)
    assert (turns.of_tenant(), turns.of_tenantless()) == (SHORT_TURN, SHORT_TENANTLESS_TURN)
    for _ in range(100):
        turns.record_round_trip(0.05)
    assert turns.of_tenant() == turns.of_tenantless() == FULL_TURN


@pytest.mark.slow
def test_a_quiet_tenant_goes_between_the_short_batches_of_a_burst_in_the_outbox(
    site, clock, monkeypatch
):
    # A share's renewal comes by the clock, whatever the batch holds.
    monkeypatch.setattr("fencepost.worker.sending.buckets.RENEWAL_SECONDS", 60)
    fan_out = site.worker.steps["fanout"]
    count = "SELECT count(*) FROM webhook_tenant_outbox"
    clock.round_trip = 0.02
    site.publish("quiet", "quiet")
    site.db.execute(PUBLISH, {"t": "big", "n": 3 * FULL_TURN})
    for _ in range(3):
        fan_out()
    (before,) = site.db.execute(count).fetchone()
    site.db.execute(PUBLISH, {"t": "quiet", "n": 1})
    began = clock.now
    fan_out()
    assert site.count()["quiet"] == 2
    assert (clock.now - began) // clock.round_trip == 3  # as alone: read, write, attempt
    assert site.db.execute(count).fetchone() == (before,)
    site.publish("quiet", "quiet")  # not twice in a row
    assert site.db.execute(count).fetchone() == (before - SHORT_TURN,)
