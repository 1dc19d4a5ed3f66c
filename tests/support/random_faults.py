"""Random faults: killed and frozen workers, and database outages."""

import random
import signal
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, Self

import psycopg

from fencepost.local.postgres import EmbeddedServer
from support.postgres import halt
from support.programs import Program, wait_for_workers
from support.switchover import ServerPair

LEASE_SECONDS: Final = 3.0
WORKERS: Final = 2

KILL: Final = "workers killed"
FREEZE: Final = "workers frozen for longer than a lease"
CUT: Final = "connections of the database cut"
CRASH: Final = "crashes of the database"
ABSENCE: Final = "crashes that lasted longer than a lease"
SWITCHOVER: Final = "switchovers to a standby"
CA_FILE: Final = "root.pem"  # the authority of the flaky receiver


def environ_of(url: str, keys: str, endpoint_keys: str, folder: Path) -> dict[str, str]:
    """Return the environment for the workers of a soak test."""
    return {
        "PATH": "/usr/bin:/bin",
        "SSL_CERT_FILE": str(folder / CA_FILE),
        "FENCEPOST_DATABASE_URL": url,
        "FENCEPOST_KEYS": keys,
        "FENCEPOST_ENDPOINT_KEYS": endpoint_keys,
        "FENCEPOST_ENVIRONMENT": "test",
        "FENCEPOST_ALLOW_HTTP": "1",
        "FENCEPOST_ALLOW_NETWORKS": "127.0.0.0/8",
        "FENCEPOST_TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
        "FENCEPOST_LEASE_SECONDS": str(LEASE_SECONDS),
        "FENCEPOST_TRANSPORT": "native",
    }


class RandomFaults:
    """Runs workers, injects faults and restarts the workers that die.

    ``environ`` comes from ``environ_of``, or is None for a server without workers. Logs go in
    ``folder``. The same ``seed`` produces the same faults in the same order. Those in ``first``
    always happen, and the others follow up to ``pause`` seconds apart.
    """

    def __init__(
        self,
        environ: Mapping[str, str] | None,
        server: EmbeddedServer | ServerPair,
        folder: Path,
        *,
        seed: int,
        first: Sequence[str] = (),
        pause: float = 3,
    ) -> None:
        self._first = first
        self._pause = pause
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
        self._faults: dict[str, tuple[int, Callable[[], None]]] = {
            CUT: (8, self._cut),
            CRASH: (2, self._crash),
            ABSENCE: (1, lambda: self._crash(self._chance.uniform(1.2, 2) * LEASE_SECONDS)),
        }
        if isinstance(server, ServerPair):
            self._faults[SWITCHOVER] = (2, server.switch_over)
        if environ is not None:
            self._faults = {KILL: (12, self._kill), FREEZE: (6, self._freeze), **self._faults}

    def end(self) -> None:
        """Stop injecting faults and leave the workers running."""
        self._stop.set()
        self._thread.join()
        self.check()

    def check(self) -> None:
        """Raise if an error has ended the faults, such as a server that did not start again."""
        if self._failure is not None:
            # Callers would take a database error for an outage, and retry forever.
            raise RuntimeError("a fault could not be caused or undone") from self._failure

    def _run(self) -> None:
        try:
            for name in self._first:
                self._stop.wait(self._chance.uniform(1, 2))
                self.inject(name)
            while not self._stop.wait(self._chance.uniform(0.5, self._pause)):
                names = list(self._faults)
                weights = [weight for weight, _ in self._faults.values()]
                self.inject(*self._chance.choices(names, weights))
        except BaseException as error:  # noqa: BLE001 - raised by ``end``
            self._failure = error

    def inject(self, name: str) -> None:
        """Cause one fault, and undo it."""
        self._faults[name][1]()
        self.done[name] += 1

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

    def _crash(self, seconds: float = 0) -> None:
        """Crash and restart the server, like a power failure that spares the disk cache."""
        halt(self._server, signal.SIGQUIT)
        threading.Event().wait(seconds)
        self._server.start()

    def __enter__(self) -> Self:
        if self._environ is not None:
            self._workers = [self._start() for _ in range(WORKERS)]
        return self

    def begin(self) -> None:
        """Wait for the workers, then start injecting faults."""
        if self._workers:
            with psycopg.connect(self._server.superuser_url(), autocommit=True) as conn:
                wait_for_workers(conn, WORKERS)
        self._thread.start()

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()
        self._stack.close()
