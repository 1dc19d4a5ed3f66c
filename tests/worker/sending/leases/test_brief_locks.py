"""A lock delays a delivery for about as long as it lasts, whichever write meets it."""

import random
from contextlib import closing

import psycopg
import pytest

from fencepost.models import AttemptResult
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import pass_time, publish, subscribe
from support.invariants import check
from support.waiting import Clock
from support.workers import SteppedWorker

pytestmark = pytest.mark.slow

LOCK_DELIVERY = "SELECT FROM webhook_deliveries FOR NO KEY UPDATE"


class Scene:
    """A stepped worker, and another session that takes locks."""

    def __init__(self, records, other, settings, link):
        self.records = records
        self.other = other
        self.requests = []
        self._clock = Clock()
        self._worker = SteppedWorker(
            settings, link, name="w", clock=self._clock, rng=random.Random(1),
            on_request=self.requests.append,
        )  # fmt: skip

    def close(self):
        self._worker.close()

    def step(self, *names):
        return [self._worker.steps[name]() for name in names]

    def lease(self):
        publish(self.records.conn, "a.b")
        self.step("heartbeat", "fanout", "claim")

    def work(self, *, after=0, status=200):
        """Let some seconds pass, then do all that is due."""
        self._clock.now += after
        pass_time(self.records.conn, self._clock.now - Clock().now)
        for _ in range(3):
            self.step("heartbeat", "claim", "quick_lane", "slow_lane", "claim")
            for lease in list(self._worker.transport.open):
                self._worker.transport.answer(lease, AttemptResult(status))
            self.step("settle")

    def releases(self):
        query = "SELECT detail ->> 'reason' FROM webhook_delivery_attempts WHERE state = 'RELEASED'"
        return [reason for (reason,) in self.records.conn.execute(query)]

    def check_delivered_once(self):
        assert self.records.value("SELECT current_state FROM webhook_deliveries") == "DELIVERED"
        assert len(self.requests) == 1
        check(self.records.conn)

    def block_move_to(self, state):
        """Make a transition wait in a trigger for the other session."""
        self.records.conn.execute(
            "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS"
            " $$ BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END $$;"
            " CREATE TRIGGER odd BEFORE UPDATE OF current_state ON webhook_deliveries FOR EACH ROW"
            f" WHEN (NEW.current_state = '{state}') EXECUTE FUNCTION wait()"
        )
        self.other.execute("SELECT pg_advisory_xact_lock(1)")


@pytest.fixture
def scene(records, db_url, superuser_url, settings, endpoint_keyring, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.settle.EMPTY_QUEUE_TIMEOUT_SECONDS", 0)
    terms = {"transform": '{"a": 1}', "max_attempts": 1}
    subscribe(records.conn, endpoint_keyring, "https://example.com/", **terms)
    with (
        closing(ReconnectingDbConnection(db_url, name="w")) as link,
        psycopg.connect(superuser_url) as other,
    ):
        with link.borrow() as conn:
            conn.execute("SET lock_timeout = '20ms'")
        with closing(Scene(records, other, settings(db_url), link)) as made:
            yield made


def test_transformed_delivery_keeps_its_lease_through_a_brief_row_lock(scene):
    scene.lease()
    scene.other.execute(LOCK_DELIVERY)
    scene.work()
    assert not scene.requests
    assert min(scene.step("quick_lane", "slow_lane")) < 0.1
    scene.other.rollback()
    scene.work()
    scene.check_delivered_once()
    assert scene.requests[0].body == b'{"a":1}'
    assert scene.releases() == []


@pytest.mark.parametrize(
    "lock",
    [
        LOCK_DELIVERY,
        "SELECT FROM webhook_payloads FOR UPDATE",
        "LOCK TABLE webhook_bodies IN SHARE MODE",
    ],
)
def test_a_transformed_delivery_is_sent_within_seconds_of_a_lock(scene, lock):
    scene.lease()
    scene.other.execute(lock)
    scene.work(after=1)
    assert not scene.requests
    scene.other.rollback()
    scene.work(after=2)
    scene.check_delivered_once()
    assert set(scene.releases()) == {"locked"}
    noted_for_health = scene.records.value("SELECT EXISTS (SELECT FROM webhook_releases)")
    assert noted_for_health == (lock != LOCK_DELIVERY)


@pytest.mark.parametrize("state", ["ATTEMPTED", "DELIVERED"])
def test_transition_is_retried_within_seconds_of_a_lock_timeout(scene, state):
    scene.block_move_to(state)
    scene.lease()
    scene.work()
    assert scene.records.value("SELECT count(*) FROM webhook_refused_rows") == 1
    scene.other.rollback()
    scene.work(after=2)
    scene.check_delivered_once()


@pytest.mark.parametrize("state", ["ATTEMPTED", "DELIVERED"])
def test_write_blocked_by_a_long_lock_is_retried_with_backoff(scene, state, caplog):
    scene.block_move_to(state)
    scene.lease()
    for _ in range(12):
        scene.work(after=1)
    assert 3 <= caplog.text.count("row.refused") <= 6
