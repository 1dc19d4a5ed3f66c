"""A failing relay reports its problem, backs off, and gives up its lease to another worker."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from unittest.mock import Mock

import psycopg
import pytest

from fencepost.errors import DatabaseUnavailableError
from fencepost.producer import Producer
from fencepost.store.relay import sources
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.relay.intake import SharedRelayResources
from fencepost.worker.relay.leases import SourceLeasesStep
from support.factories import pass_time
from support.waiting import eventually


class Leases:
    """A worker's step for leases. Its relays have no threads, and run only when they are called."""

    def __init__(self, ours):
        self.relays = []
        self.db = ReconnectingDbConnection(ours.url, name="test relays", max_connections=1)
        self._clock = ours.clock
        context = SharedRelayResources(
            db=self.db,
            producer=Producer(ours.keyring),
            environment=None,
            retention=timedelta(days=30),
            clock=ours.clock,
        )
        self.step = SourceLeasesStep(
            ours.db,
            context,
            worker_id="a",
            lease=timedelta(hours=1),
            endpoint_keyring=ours.endpoint_keyring,
            make_loop=self._make_loop,
        )

    def _make_loop(self, _name, relay):
        self.relays.append(relay)
        return Mock()

    def step_after(self, *pauses):
        for pause in pauses:
            self._clock.skipped += pause
            self.step()


@pytest.fixture
def leases(ours):
    made = Leases(ours)
    yield made
    for relay in made.relays:
        relay.close()
    made.db.close()


@pytest.fixture
def relay(app, ours, leases):
    ours.add(app.url)
    leases.step()
    ours.drain(leases.relays[0])
    leases.step()
    assert ours.source().state == "relaying"
    return leases.relays[0]


@pytest.fixture
def refused(app, ours):
    """A relay whose login is refused."""
    ours.add(app.url.replace("//fencepost@", "//nobody@"))
    return ours.relay()


def test_a_relay_that_cannot_connect_to_our_database_hands_over(ours, leases, relay, server):
    name = ours.conn.info.dbname
    leases.db.close()
    with psycopg.connect(server.superuser_url("postgres"), autocommit=True) as admin:
        admin.execute(f'ALTER DATABASE "{name}" CONNECTION LIMIT 1')
        try:
            for _ in range(3):
                leases.step_after(5)
                with suppress(DatabaseUnavailableError):
                    relay()
        finally:
            admin.execute(f'ALTER DATABASE "{name}" CONNECTION LIMIT -1')
    assert "too many connections" in ours.source().problem
    other = ours.relay("b")
    ours.drain(other)
    ours.report(other)
    assert ours.source().state == "relaying"


@pytest.mark.usefixtures("relay")
def test_dead_relay_thread_shows_as_lag_and_then_loses_its_lease(ours, leases):
    leases.step_after(20)
    source = ours.source()
    assert (source.state, source.worker_id, source.backlog_in_words) == ("unread", "a", "unknown")
    assert source.lag_seconds >= 20
    leases.step_after(21, 5)
    assert (ours.source().state, ours.source().worker_id) == ("failing", None)
    leases.step_after(5)  # no other worker has taken it
    assert len(leases.relays) == 2


def test_a_stuck_relay_frees_its_connection(app, ours, leases, relay, records):
    app.insert()
    waits = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = %s::regclass"
    with ThreadPoolExecutor(1) as threads, records.conn.transaction():
        records.conn.execute("LOCK webhook_source_marks")
        stuck = threads.submit(relay)
        eventually(lambda: records.value(waits, "webhook_source_marks"))
        leases.step_after(41, 5)
        assert isinstance(stuck.exception(), DatabaseUnavailableError)
    assert ours.take_lease("b")


def test_a_relay_that_goes_on_after_a_freeze_keeps_its_lease(ours, leases, relay):
    leases.step_after(100)
    ours.drain(relay)
    leases.step_after(5)
    assert (ours.source().worker_id, ours.source().problem, len(leases.relays)) == ("a", None, 1)


def test_a_source_that_is_down_is_tried_every_few_seconds(ours, tmp_path):
    ours.add(f"postgresql:///billing?host={tmp_path}")
    relay = ours.relay()
    assert [relay() for _ in range(5)] == [1, 1, 2, 3, 3]


def test_the_backoff_from_a_refused_login_outlasts_a_handover(ours, refused, records):
    assert [refused() for _ in range(5)] == [5, 10, 20, 30, 30]
    ours.report(refused, lease=timedelta())
    assert (ours.take_lease("b"), ours.source().worker_id) == (None, None)
    pass_time(records.conn, 30)
    assert ours.relay("b")() == 30


def test_a_resume_ends_the_backoff(ours, refused):
    refused()
    ours.report(refused, lease=timedelta())
    with (conn := ours.conn).transaction():
        sources.set_source_paused(conn, "billing", is_paused=False, actor="test")
    assert ours.relay("b")() == 5


def test_many_leases_are_taken_quickly_and_renewal_skips_a_locked_source(ours, leases, records):
    for number in range(100):
        ours.add("postgresql:///unused", f"s{number}")
    assert sum(leases.step() for _ in range(7)) < 2
    assert len(leases.relays) == 100

    def list_unrenewed():
        before = {relay: relay.valid_until for relay in leases.relays}
        leases.step_after(2)
        return [relay.lease.name for relay, until in before.items() if relay.valid_until == until]

    with records.conn.transaction():
        records.conn.execute("SELECT FROM webhook_sources WHERE name = 's7' FOR UPDATE")
        assert list_unrenewed() == ["s7"]
    assert list_unrenewed() == []
