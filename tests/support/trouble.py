"""Random faults: killed and frozen workers, and database outages."""

from __future__ import annotations

import random
import signal
import threading
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Self

import psycopg

from fencepost.local.postgres import Embedded
from support.postgres import halt
from support.programs import Program

LEASE_SECONDS: Final = 3.0
WORKERS: Final = 2


class Trouble:
    """Runs workers, injects faults and restarts the workers that die.

    ``environ`` must set the lease to ``LEASE_SECONDS``. Logs go in ``folder``. The same ``seed``
    produces the same faults in the same order.
    """

    def __init__(
        self, environ: Mapping[str, str], server: Embedded, folder: Path, *, seed: int
    ) -> None:
        self.done: Counter[str] = Counter()
        self._environ = environ
        self._server = server
        self._folder = folder
        self._chance = random.Random(seed)
        self._workers: list[Program] = []
        self._stack = ExitStack()
        self._stop = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._faults: Mapping[str, tuple[int, Callable[[], None]]] = {
            "workers killed": (6, self._kill),
            "workers frozen for longer than a lease": (3, self._freeze),
            "connections of the database cut": (4, self._cut),
            "crashes of the database": (1, self._crash),
        }

    def end(self) -> None:
        """Stop injecting faults and leave the workers running."""
        self._stop.set()
        self._thread.join()
        if self._failure is not None:
            raise self._failure

    def _run(self) -> None:
        try:
            while not self._stop.wait(self._chance.uniform(0.5, 3)):
                names = list(self._faults)
                weights = [weight for weight, _ in self._faults.values()]
                (name,) = self._chance.choices(names, weights)
                self._faults[name][1]()
                self.done[name] += 1
        except BaseException as error:  # noqa: BLE001 - told by ``end``
            self._failure = error

    def _start(self) -> Program:
        log = self._folder / f"worker-{len(list(self._folder.glob('worker-*')))}.log"
        return self._stack.enter_context(Program(self._environ, log, name="soak"))

    def _kill(self) -> None:
        place = self._chance.randrange(WORKERS)
        self._workers[place].process.kill()
        self._workers[place].wait()
        self._workers[place] = self._start()

    def _freeze(self) -> None:
        worker = self._chance.choice(self._workers)
        worker.send(signal.SIGSTOP)
        self._stop.wait(self._chance.uniform(1.5, 3) * LEASE_SECONDS)
        worker.send(signal.SIGCONT)

    def _cut(self) -> None:
        with psycopg.connect(self._server.superuser_url(), autocommit=True) as conn:
            conn.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
                "   AND random() < 0.5"
            )

    def _crash(self) -> None:
        """Crash and restart the server, like a power failure that spares the disk cache."""
        halt(self._server, signal.SIGQUIT)
        self._server.start()

    def __enter__(self) -> Self:
        self._workers = [self._start() for _ in range(WORKERS)]
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        self._stack.close()
