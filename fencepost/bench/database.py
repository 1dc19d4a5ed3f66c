"""The benchmark's temporary database and the worker processes that run against it."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.bench import figures
from fencepost.bench.figures import Plan
from fencepost.encryption.keyring import Keyring
from fencepost.errors import FencepostError
from fencepost.local.postgres import Embedded
from fencepost.local.processes import bound_to_parent, describe_exit, module_argv
from fencepost.settings import Settings
from fencepost.store.connections import Role, connect, connect_as_login, errors_as_ours
from fencepost.store.queries import load
from fencepost.store.schema import migrate

_INHERITED: Final = (
    "CONCURRENCY", "CONNECT_SECONDS", "DEADLINE_SECONDS", "KEEP_RESPONSES", "LEASE_SECONDS",
    "MAX_IN_FLIGHT_PER_SUBSCRIPTION",
)  # fmt: skip
"""Settings inherited from the environment because they affect the results."""

_LOG_FILES: Final = 32  # WAL segments, enough for about 100,000 deliveries
_SQL: Final = load("bench.sql")
_START_TIMEOUT: Final = 60.0
_DRAIN_MARGIN: Final = 30.0


@dataclass(frozen=True, slots=True)
class Database:
    """An empty, migrated database, and the environment for processes that use it."""

    settings: Settings
    environ: Mapping[str, str] = field(repr=False)
    folder: Path  # temporary, for logs and configuration files

    def connect(self, role: Role) -> Connection[Any]:
        """Connect in autocommit mode, without a statement timeout."""
        url = self.environ["FENCEPOST_DATABASE_URL"]
        conn = connect(url, role=role, schema=self.settings.schema, name="fencepost bench")
        conn.execute("SET statement_timeout = 0")
        return conn


@contextmanager
def own_database(plan: Plan, *, say: Callable[[str], None]) -> Iterator[Database]:
    """Create a temporary database on the configured server, or else on an embedded one."""
    configured = Settings.load()
    folder = Path(tempfile.mkdtemp(prefix="fencepost-bench-"))
    try:
        folder.chmod(0o711)  # nginx and PostgreSQL may run as other users
        url = None if configured.is_embedded else configured.database_url
        if url is not None and not _may_create(url):
            say("this login may not create databases; using an embedded server instead")
            url = None
        server = _on_embedded(folder) if url is None else _on_server(url)
        with server as database_url:
            environ = _environ(plan, folder, database_url)
            settings = Settings.load(environ)
            migrate(database_url, settings.schema)
            yield Database(settings, environ, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _on_embedded(folder: Path) -> Iterator[str]:
    with Embedded(folder / "home") as server:
        _make_log_files(server.superuser_url())
        yield server.url()


def _make_log_files(url: str) -> None:
    """Preallocate WAL segments, as a server that has been running for a while would have.

    Creating one writes and syncs 16 MB of zeros, which stalls every commit for up to 250 ms. After
    a checkpoint the segments are recycled.
    """
    with errors_as_ours(), connect_as_login(url) as conn:
        for _ in range(_LOG_FILES):
            conn.execute("SELECT pg_logical_emit_message(true, 'bench', ''), pg_switch_wal()")
        conn.execute("CHECKPOINT")


@contextmanager
def _on_server(url: str) -> Iterator[str]:
    name = f"fencepost_bench_{secrets.token_hex(4)}"
    _execute(url, sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    try:
        yield f"{url}{'&' if '?' in url else '?'}dbname={name}"  # the last dbname wins
    finally:
        _execute(url, sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


def _execute(url: str, statement: sql.Composed) -> None:
    with errors_as_ours(), connect_as_login(url) as conn:
        conn.execute(statement)


def _may_create(url: str) -> bool:
    with errors_as_ours(), connect_as_login(url, timeout=5) as conn:
        row = conn.execute(
            "SELECT rolsuper OR rolcreatedb AND rolcreaterole FROM pg_roles"
            " WHERE rolname = current_user"
        ).fetchone()
    return row is not None and bool(row[0])


def _environ(plan: Plan, folder: Path, url: str) -> dict[str, str]:
    kept = {
        name: text
        for name, text in os.environ.items()
        if not name.startswith("FENCEPOST_") or name.removeprefix("FENCEPOST_") in _INHERITED
    }
    own = {
        "ALLOW_HTTP": "1",
        "ALLOW_NETWORKS": "127.0.0.0/8",
        "TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
        "DATABASE_URL": url,
        "ENDPOINT_KEYS": Keyring.generate(),
        "HOME": str(folder / "home"),
        "KEYS": Keyring.generate(),
        "NODE_NAME": "bench",
        "SECRET_KEY": secrets.token_urlsafe(32),
        "TRANSPORT": plan.transport,
    }
    return kept | {f"FENCEPOST_{name}": text for name, text in own.items()}


class WorkerError(FencepostError):
    """A worker exited or failed to start."""


class Workers:
    """Running worker processes, keyed by log file."""

    def __init__(self, processes: dict[Path, subprocess.Popen[bytes]]) -> None:
        self._processes = processes

    def check(self) -> None:
        """Raise WorkerError if a worker has exited."""
        for log, process in self._processes.items():
            if (status := process.poll()) is not None:
                raise WorkerError(f"a worker {describe_exit(status)}: {_end_of(log)}")

    def cpu_seconds(self) -> float:
        """Return the total CPU time used so far."""
        return sum(figures.cpu_seconds(process.pid) for process in self._processes.values())

    def memory_mb(self, *, peak: bool = False) -> float | None:
        """Return the current or peak RSS of the largest worker, or None if unknown."""
        return figures.memory_mb((process.pid for process in self._processes.values()), peak=peak)

    def stop(self, timeout: float) -> None:
        """Terminate the workers, and kill any still running after ``timeout`` seconds."""
        for process in self._processes.values():
            process.terminate()
        until = time.monotonic() + timeout
        for process in self._processes.values():
            try:
                process.wait(max(0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def workers(db: Database, count: int) -> Iterator[Workers]:
    """Start workers, wait until all are ready, and stop them when the block exits."""
    logs = [db.folder / f"worker-{index + 1}.log" for index in range(count)]
    pool = Workers({log: _start(db, log) for log in logs})
    try:
        with db.connect("owner") as conn:
            _await(pool, lambda: conn.execute(_SQL.count_running_workers).fetchone() == (count,))
        yield pool
    finally:
        pool.stop(db.settings.deadline_seconds + _DRAIN_MARGIN)


def _start(db: Database, log: Path) -> subprocess.Popen[bytes]:
    with log.open("ab") as out:
        return subprocess.Popen(  # noqa: S603 - our own program
            bound_to_parent(module_argv("fencepost.worker")),
            env=dict(db.environ),
            stdout=out,
            stderr=out,
        )


def _await(pool: Workers, is_ready: Callable[[], bool]) -> None:
    until, tick = time.monotonic() + _START_TIMEOUT, threading.Event()
    while not is_ready():
        pool.check()
        if time.monotonic() > until:
            raise WorkerError("timed out waiting for the workers to start")
        tick.wait(0.05)


def _end_of(log: Path) -> str:
    lines = log.read_text(encoding="utf-8", errors="replace").split("\n")
    return " / ".join(line for line in lines if line)[-500:]
