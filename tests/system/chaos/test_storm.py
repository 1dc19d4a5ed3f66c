"""Worker faults, operator actions and receiver failures, combined at random.

``TEST_SEED`` sets the seed, and ``TEST_STORM_SECONDS`` the duration.
"""

import os
import random
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from uuid import UUID

import psycopg
from psycopg import Connection

from fencepost.errors import ConflictError, NotFoundError
from fencepost.store.configuration import subscriptions
from fencepost.store.history import deliveries
from support.invariants import Shop
from support.programs import Program
from support.receiver import Answer, Received, in_turn
from support.waiting import eventually

Start = Callable[..., Program]


def value(db: Connection[Any], query: str) -> Any:
    row = db.execute(query.encode()).fetchone()
    return None if row is None else row[0]


class Storm:
    """Applies random faults and operator actions to a running installation."""

    def __init__(
        self, db: Connection[Any], url: str, shop: Shop, start: Start, chance: random.Random
    ) -> None:
        self._db, self._shop, self._start, self._chance = db, shop, start, chance
        self._sub = value(db, "SELECT id FROM webhook_subscriptions")
        db.execute("SELECT setseed(%s)", (chance.random(),))
        self._people = psycopg.connect(url)
        self._workers: list[Program] = []
        self._started = 0
        self._wakes: list[tuple[float, Program]] = []

    def blow(self) -> None:
        what = self._chance.choice(
            [
                *([self._publish] * 4),
                *([self._sleep] * 6),
                *([self._replay, self._resume] * 2),
                *(self._discard, self._pause, self._drop_connections),
                self._chance.choice([self._kill, self._drain]),
            ]
        )
        what()
        self._wake(time.monotonic())
        self._workers = [worker for worker in self._workers if worker.is_running]
        while len(self._workers) < 3:
            self._begin()

    def calm(self) -> None:
        self._wake(float("inf"))
        self._resume()
        self._people.close()
        self._begin()  # the others may be draining

    def _begin(self) -> None:
        self._started += 1
        worker = self._start(f"w{self._started}", lease_seconds=1, concurrency=8)
        self._workers.append(worker)

    def _publish(self) -> None:
        for _ in range(6):
            self._shop.order()

    def _some(self) -> UUID | None:
        found: UUID | None = value(
            self._db, "SELECT id FROM webhook_deliveries ORDER BY random() LIMIT 1"
        )
        return found

    def _act(self, act: Callable[..., object], id_: UUID | None) -> None:
        if id_ is not None:
            with suppress(ConflictError, NotFoundError), self._people.transaction():
                act(self._people, id_, actor="storm")

    def _replay(self) -> None:
        self._act(deliveries.replay_delivery, self._some())

    def _discard(self) -> None:
        self._act(deliveries.discard_delivery, self._some())

    def _pause(self) -> None:
        self._act(subscriptions.pause_subscription, self._sub)

    def _resume(self) -> None:
        self._act(subscriptions.resume_subscription, self._sub)

    def _kill(self) -> None:
        if self._workers:
            worker = self._chance.choice(self._workers)
            worker.send(signal.SIGKILL)
            worker.wait()

    def _drain(self) -> None:
        if self._workers:
            worker = self._chance.choice(self._workers)
            worker.send(signal.SIGCONT)
            worker.send(signal.SIGTERM)

    def _sleep(self) -> None:
        if self._workers:
            worker = self._chance.choice(self._workers)
            worker.send(signal.SIGSTOP)
            self._wakes.append((time.monotonic() + self._chance.uniform(0.8, 2.5), worker))

    def _wake(self, now: float) -> None:
        for at, worker in self._wakes:
            if at <= now:
                worker.send(signal.SIGCONT)
        self._wakes = [wake for wake in self._wakes if wake[0] > now]

    def _drop_connections(self) -> None:
        self._db.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE application_name LIKE 'fencepost worker%' AND datname = current_database()"
            "   AND random() < 0.5"
        )


def mixed(chance: random.Random) -> Callable[[Received], Answer]:
    """Return a script that succeeds, stalls, fails or drops the connection at random."""
    moods = [
        *([Answer(200)] * 3), *([Answer(200, delay=1.5), Answer(200, delay=0.8)] * 3),
        Answer(503, delay=0.8), Answer(503), Answer(422), Answer(end="in_head"),
        Answer(end="before_head", reset=True),
    ]  # fmt: skip
    guard = threading.Lock()

    def answer(_: Received) -> Answer:
        with guard:
            return chance.choice(moods)

    return answer


def test_invariants_hold_under_random_faults_and_operator_actions(
    db: Connection[Any], superuser_url: str, shop: Shop, start: Start
) -> None:
    seed = int(os.environ.get("TEST_SEED", "11"))
    print(f"TEST_SEED={seed}")
    chance = random.Random(seed)
    until = time.monotonic() + float(os.environ.get("TEST_STORM_SECONDS", "15"))
    with shop.receiver(mixed(chance)) as receiver:
        storm = Storm(db, superuser_url, shop, start, chance)
        pause = threading.Event()
        while time.monotonic() < until or value(db, "SELECT count(*) < 60 FROM orders"):
            storm.blow()
            pause.wait(chance.uniform(0, 0.2))  # vary the timing of the faults
        receiver.script = in_turn(200)
        storm.calm()
        eventually(shop.are_settled, within=60)
        shop.check()
        assert len(receiver.requests) > 20
