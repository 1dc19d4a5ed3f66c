"""Random outcomes over weeks, with several workers that crash: incidents agree with the trail.

``TEST_MODEL`` sets the number of seeds.
"""

import json
import os
from collections import Counter
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from functools import partial
from itertools import pairwise, takewhile
from random import Random
from unittest.mock import patch

import psycopg
import pytest

from fencepost.deliveries.states import Cause, State
from fencepost.health.incidents import (
    AUTO_PAUSE_AFTER,
    FAILING_TIME_TO_OPEN_INCIDENT,
    FAILURES_TO_OPEN_INCIDENT,
    NOTIFY_AFTER_FAILING_FOR,
    RECOVERED_AFTER_NO_FAILURE_FOR,
    RELAPSE_WINDOW,
)
from fencepost.models import ErrorClass
from fencepost.producer import Producer
from fencepost.store.configuration import tenants
from fencepost.store.configuration.subscriptions import pause_subscription, resume_subscription
from fencepost.store.health import accounts, incidents, notices, tracking
from fencepost.store.health.incidents import IncidentFilter
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from fencepost.worker.jobs.health import TrackIncidentsStep, send_notices
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import stop_time

pytestmark = pytest.mark.slow

STORIES = int(os.environ.get("TEST_MODEL", "6"))
STEPS = 90
JUMPS = (1, 1, 5, 20, 70, 70, 400, 1000, 7200, 86_400, 3 * 86_400)
FAR = timedelta(days=900)
OUTCOMES = {
    200: {"cause": Cause.SUCCEED},
    503: {"cause": Cause.RETRY, "error": ErrorClass.HTTP_5XX, "delay": FAR},
    401: {"cause": Cause.REJECT, "error": ErrorClass.HTTP_4XX, "reason": "http_4xx"},
    410: {"cause": Cause.REJECT, "error": ErrorClass.HTTP_4XX, "reason": "gone", "pauses": True},
}
TRAIL = """
SELECT a.created_at, a.state = 'DELIVERED', a.http_status_code FROM webhook_delivery_attempts a
  JOIN webhook_deliveries d ON d.id = a.delivery_id
 WHERE d.subscription_id = %s AND a.state IN ('FAILED', 'DELIVERED') ORDER BY 1, 2
"""


def ends_of_old_rejections(trail, age=timedelta(minutes=5)):
    """Return the times of other answers that came long after a rejection."""
    return [
        at
        for (then, _, old), (at, _, new) in pairwise(trail)
        if old in {401, 410} and new != old and at - then > age
    ]


def days_with_requests(times):
    gaps = (min(after - before, timedelta(days=1)) for before, after in pairwise(times))
    return sum(gaps, timedelta())


class CrashError(Exception):
    """The worker dies before its commit."""


class World:
    def __init__(self, records, db_url, keyring, stack, seed):
        self.records, self.db, self.keyring = records, records.conn, keyring
        self.chance = Random(seed)
        self.now = records.value("SELECT date_trunc('minute', now()) + interval '1 minute'")
        self.wait(0)
        with self.db.transaction():
            tenants.create_tenant(self.db, "acme", {"contacts": ["ops@acme.test"]}, actor="test")
        self.subs = [records.subscription(tenant=each).id for each in ("acme", "globex", None)]
        self.failure_rates = dict.fromkeys(self.subs, 1.0)
        self.slow = stack.enter_context(psycopg.connect(records.url))
        self.workers = []
        self.resumes = []
        for name in "abc":
            link = stack.enter_context(
                closing(ReconnectingDbConnection(db_url, name=f"test {name}"))
            )
            tracker = TrackIncidentsStep(link, worker_id=name)
            teller = partial(send_notices, link, Producer(keyring), incidents=tracker, operators=())
            self.workers.append((tracker, teller))

    def wait(self, seconds):
        self.now += timedelta(seconds=seconds)
        stop_time(self.db, self.now)

    def subscription(self, sub):
        query = "SELECT state = 'paused', paused_reason, resumed_at FROM webhook_subscriptions"
        return self.db.execute(f"{query} WHERE id = %s", (sub,)).fetchone()

    def missing(self, sub):
        query = "SELECT id, current_state FROM webhook_deliveries WHERE subscription_id = %s"
        left = "current_state <> 'DELIVERED' AND discarded_at IS NULL ORDER BY created_at, seq"
        return self.db.execute(f"{query} AND {left}", (sub,)).fetchall()

    # Random actions

    def begin_attempt(self, id_):
        lease = self.records.claim(id_, self.chance.choice("abc"))
        self.records.attempt(lease)
        return lease

    def end_attempt(self, conn, lease, sub):
        status = 200
        if self.chance.random() < self.failure_rates[sub]:
            status = self.chance.choices((503, 401, 410), (30, 8, 1))[0]
        settlement = LeaseOutcome(lease, State.ATTEMPTED, status=status, **OUTCOMES[status])
        record_lease_outcomes(conn, [settlement], worker_id=lease.worker_id)

    def send(self, sub):
        for _ in range(self.chance.choice((1, 1, 2, 6))):
            if not self.subscription(sub)[0]:
                self.end_attempt(self.db, self.begin_attempt(*self.records.deliveries(sub)), sub)
                self.wait(self.chance.choice((0.001, 2)))

    def commit_late(self, sub):
        if self.subscription(sub)[0]:
            return
        first, second = map(self.begin_attempt, self.records.deliveries(sub, 2))
        self.end_attempt(self.slow, first, sub)
        self.wait(1)
        self.chance.choice(self.workers)[0]()
        self.slow.commit()
        self.end_attempt(self.db, second, sub)

    def send_missing(self, sub):
        for id_, state in self.missing(sub):
            if self.subscription(sub)[0] or self.failure_rates[sub]:
                return
            if state == "DLQ":
                self.records.send_again(id_)
            self.end_attempt(self.db, self.begin_attempt(id_), sub)

    def change_luck(self, sub):
        self.failure_rates[sub] = self.chance.choice((0, 0, 0.3, 0.7, 1, 1))

    def pause_or_resume(self, sub):
        is_paused = self.subscription(sub)[0]
        if is_paused or self.chance.random() < 0.2:
            with self.db.transaction():
                act = resume_subscription if is_paused else pause_subscription
                act(self.db, sub, actor="dana")
        if is_paused:
            self.resumes.append((str(sub), self.now))

    def crash(self, _sub):
        """Let a worker do all of a step's work, and die before it commits."""
        module, name, step = self.chance.choice(
            ((tracking, "update_incidents", 0), (notices, "publish_notices", 1))
        )
        work = getattr(module, name)

        def work_and_die(*args, **more):
            work(*args, **more)
            raise CrashError

        with patch.object(module, name, work_and_die), suppress(CrashError):
            self.chance.choice(self.workers)[step]()

    def step(self):
        moves = {
            self.send: 12, self.commit_late: 2, self.send_missing: 3, self.change_luck: 4,
            self.pause_or_resume: 3, self.crash: 2,
        }  # fmt: skip
        (move,) = self.chance.choices(list(moves), moves.values())
        move(self.chance.choice(self.subs))
        self.wait(self.chance.choice(JUMPS))

    def catch_up(self):
        tracker, teller = self.chance.choice(self.workers)
        while tracker() == 0:
            pass
        teller()
        tracker()

    # Invariants

    def told(self):
        """Count the operator's failing notices, by incident and number of earlier resumes."""
        rows = self.db.execute(
            "SELECT e.id, e.event_type, p.sealed, e.created_at FROM webhook_events e"
            " JOIN webhook_payloads p ON p.event_id = e.id"
            " WHERE e.event_type = 'fencepost.endpoint.failing' AND e.tenant IS NULL"
        )
        told = Counter()
        for id_, kind, sealed, at in rows:
            payload = self.keyring.unseal_payload(
                sealed, event_id=id_, event_type=kind, content_type="application/json"
            )
            notice = json.loads(payload)
            resumes = sum(
                sub == notice["endpoint"]["id"] and then < at for sub, then in self.resumes
            )
            trail = self.db.execute(TRAIL, (notice["endpoint"]["id"],)).fetchall()
            restarts = sum(then < at for then in ends_of_old_rejections(trail, timedelta(days=1)))
            told[notice["incident_id"], resumes, restarts] += 1
        return told

    def check(self, sub):
        trail = self.db.execute(TRAIL, (sub,)).fetchall()
        failed_at = [at for at, is_success, _ in trail if not is_success]
        streak = [at for at, *_ in takewhile(lambda row: not row[1], reversed(trail))][::-1]
        is_paused, reason, resumed_at = self.subscription(sub)
        found = incidents.list_incidents(self.db, IncidentFilter(sub=sub), limit=500).rows[::-1]
        last = found[-1] if found else None

        for incident in found:
            assert incident.began_at in failed_at
            self.check_account(incident)
        for earlier, later in pairwise(found):
            assert later.opened_at >= earlier.recovered_at + RELAPSE_WINDOW, (
                "flapping is one incident"
            )

        related = [at for at in streak if at >= max(ends_of_old_rejections(trail), default=at)]
        if len(related) >= FAILURES_TO_OPEN_INCIDENT or (
            related and related[-1] - related[0] >= FAILING_TIME_TO_OPEN_INCIDENT
        ):
            assert last.is_open, "lasting failures are an incident"
        if len(failed_at) < 2 and not is_paused and not resumed_at:
            assert not found, "a single failure opens no incident"
        is_proven = trail and not streak and trail[-1][0] >= (resumed_at or trail[-1][0])
        if (
            last
            and is_proven
            and not is_paused
            and self.now - failed_at[-1] >= RECOVERED_AFTER_NO_FAILURE_FOR
        ):
            assert not last.is_open, "a success on any worker ends the incident"

        if is_paused and reason.startswith("failing"):
            assert days_with_requests(streak) >= AUTO_PAUSE_AFTER
            assert self.now - (resumed_at or streak[0]) >= AUTO_PAUSE_AFTER
        if not is_paused and last and last.is_open and streak:
            since_resume = [at for at in streak if at >= (resumed_at or at)]
            restarts = ends_of_old_rejections(trail, timedelta(days=1))
            began = max(min(since_resume, default=self.now), last.opened_at, *restarts)
            failed_for = days_with_requests([max(at, began) for at in streak])
            assert failed_for < AUTO_PAUSE_AFTER, "five days of failures cause a pause"
            if since_resume and self.now - last.began_at >= NOTIFY_AFTER_FAILING_FOR:
                assert last.told_at, "a notice is sent after ten minutes"

    def check_account(self, incident):
        end = incident.recovered_at or self.now
        lost = self.records.value(
            "SELECT count(*) FROM webhook_deliveries d"
            " WHERE subscription_id = %s AND current_state <> 'DELIVERED' AND created_at <= %s"
            "   AND EXISTS (SELECT FROM webhook_delivery_attempts a WHERE a.delivery_id = d.id"
            "                  AND a.state = 'FAILED' AND a.created_at BETWEEN %s AND %s)",
            *(incident.subscription_id, end, incident.began_at, end),
        )
        lacks = accounts.read_account(self.db, incident, keep=timedelta(days=30))
        if incident.settled_at:
            assert (lost, bool(incident.recovered_at)) == (0, True)
        else:
            assert lacks.missing >= lost
            assert lacks.missing or not incident.recovered_at


@pytest.mark.parametrize("seed", range(STORIES))
def test_incidents_agree_with_the_trail(records, db_url, keyring, seed, monkeypatch):
    monkeypatch.setattr(tracking, "TRAIL_ROWS_PER_BATCH", (7, 50_000)[seed % 2])
    with ExitStack() as stack:
        world = World(records, db_url, keyring, stack, seed)
        for _ in range(STEPS):
            world.step()
            if world.chance.random() < 0.6:
                world.catch_up()
                for sub in world.subs:
                    world.check(sub)
        told = world.told()
    assert set(told.values()) == {1}
