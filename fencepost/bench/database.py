"""The benchmark's own database: a server of its own, or a database on the one that is set."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg import Connection, sql

from fencepost.bench import figures
from fencepost.bench.figures import Plan
from fencepost.encryption.keyring import Keyring
from fencepost.errors import FencepostError
from fencepost.local.postgres import LOGIN, Embedded
from fencepost.local.processes import describe_exit, module_argv, tethered
from fencepost.settings import Settings
from fencepost.store.connections import Role, connect, connect_as_login, errors_as_ours
from fencepost.store.queries import load
from fencepost.store.schema import migrate

_PASSED_ON: Final = (
    "CONCURRENCY", "CONNECT_SECONDS", "DEADLINE_SECONDS", "KEEP_RESPONSES", "LEASE_SECONDS",
    "MAX_IN_FLIGHT_PER_SUBSCRIPTION",
)  # fmt: skip
"""What a benchmark takes over from the environment, for its figures depend on it."""

_LOG_FILES: Final = 32
"""As many as some 100,000 deliveries fill."""


@dataclass(frozen=True, slots=True)
class Database:
    """A migrated, empty database, and the environment of programs that work on it."""

    settings: Settings
    environ: Mapping[str, str] = field(repr=False)
    folder: Path
    """For logs and configurations; gone afterwards."""

    def connect(self, role: Role) -> Connection[Any]:
        """Open a connection in autocommit, without a limit on how long a statement takes."""
        conn = connect(self._url, role=role, schema=self.settings.schema, name="fencepost bench")
        conn.execute("SET statement_timeout = 0")
        return conn

    def checkpoint(self) -> None:
        """Write out what was loaded, as every server does now and then, where the login may ask."""
        with (
            suppress(psycopg.errors.InsufficientPrivilege),
            connect_as_login(self._url) as conn,
        ):
            conn.execute("CHECKPOINT")

    @property
    def _url(self) -> str:
        if self.settings.database_url is None:
            raise ValueError("a database that answers has a URL")
        return self.settings.database_url


@contextmanager
def own_database(plan: Plan, *, say: Callable[[str], None]) -> Iterator[Database]:
    """Make a database for as long as the block takes, with fsync as its server has it.

    Args:
        plan: says which transport the settings name.
        say: told when the server that is set cannot be used.

    Raises:
        SettingsError: the settings are at fault, or know no such transport.
        DatabaseUnavailableError: no server answers.
    """
    chosen = Settings.load()
    folder = Path(tempfile.mkdtemp(prefix="fencepost-bench-"))
    try:
        folder.chmod(0o711)  # nginx and PostgreSQL may run as other users
        url = None if chosen.is_embedded else chosen.database_url
        if url is not None and not _may_create(url):
            say("this login may not create databases; using an embedded server instead")
            url = None
        at = _on_embedded(folder) if url is None else _on_server(url)
        with at as answering:
            environ = _environ(plan, folder, answering)
            settings = Settings.load(environ)
            migrate(answering, settings.schema)
            yield Database(settings, environ, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _on_embedded(folder: Path) -> Iterator[str]:
    with Embedded(folder / "home") as server:
        _make_log_files(server.superuser_url())
        yield server.url()


def _make_log_files(url: str) -> None:
    """Give a new server what one that has run for a while has: files to write its log to.

    Each is 16 MB of zeros, written and synced when the one before it is full, while every commit
    waits, for up to a quarter of a second. After a checkpoint they are used again.
    """
    with errors_as_ours(), connect_as_login(url) as conn:
        for _ in range(_LOG_FILES):
            conn.execute("SELECT pg_logical_emit_message(true, 'bench', ''), pg_switch_wal()")
        conn.execute("CHECKPOINT")
        # For ``Database.checkpoint``.
        conn.execute(sql.SQL("GRANT pg_checkpoint TO {}").format(sql.Identifier(LOGIN)))


@contextmanager
def _on_server(url: str) -> Iterator[str]:
    name = f"fencepost_bench_{secrets.token_hex(4)}"
    statements = [sql.SQL(text).format(sql.Identifier(name)) for text in _MAKE_AND_DROP]
    _execute(url, statements[0])
    try:
        yield f"{url}{'&' if '?' in url else '?'}dbname={name}"  # the last one named counts
    finally:
        _execute(url, statements[1])


_MAKE_AND_DROP: Final = ("CREATE DATABASE {}", "DROP DATABASE {} WITH (FORCE)")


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
        if not name.startswith("FENCEPOST_") or name.removeprefix("FENCEPOST_") in _PASSED_ON
    }
    own = {
        "ALLOW_HTTP": "1",
        "ALLOW_NETWORKS": "127.0.0.0/8",
        "DATABASE_URL": url,
        "ENDPOINT_KEYS": Keyring.generate(),
        "HOME": str(folder / "home"),
        "KEYS": Keyring.generate(),
        "NODE_NAME": "bench",
        "SECRET_KEY": secrets.token_urlsafe(32),
        "TRANSPORT": plan.transport,
    }
    return kept | {f"FENCEPOST_{name}": text for name, text in own.items()}


# The workers that are measured: real processes, as ``fencepost worker`` starts them.

_SQL: Final = load("bench.sql")
_PATIENCE: Final = 60.0
_DRAIN_MARGIN: Final = 30.0


class WorkerError(FencepostError):
    """A worker ended or did not start; the message ends with the end of its log."""


class Workers:
    """Worker processes that are all at work.

    Args:
        processes: each with its log.
    """

    def __init__(self, processes: dict[Path, subprocess.Popen[bytes]]) -> None:
        self._processes = processes

    def check(self) -> None:
        """Raise WorkerError when one has ended."""
        for log, process in self._processes.items():
            if (status := process.poll()) is not None:
                raise WorkerError(f"a worker {describe_exit(status)}: {_end_of(log)}")

    def cpu_seconds(self) -> float:
        """Give the processor time that all have used so far."""
        return sum(figures.cpu_seconds(process.pid) for process in self._processes.values())

    def peak_memory_mb(self) -> float | None:
        """Give the most memory that any of them has occupied; None: nobody tells."""
        return figures.peak_memory_mb(process.pid for process in self._processes.values())

    def memory_mb(self) -> float | None:
        """Give what the largest of them occupies now; None: nobody tells."""
        return figures.memory_mb(process.pid for process in self._processes.values())

    def stop(self, patience: float) -> None:
        """Ask all to finish, and kill those that do not within so many seconds."""
        for process in self._processes.values():
            process.terminate()
        until = time.monotonic() + patience
        for process in self._processes.values():
            try:
                process.wait(max(0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def workers(db: Database, count: int) -> Iterator[Workers]:
    """Run workers for as long as the block takes, from when all are ready.

    Raises:
        WorkerError: one did not start.
    """
    logs = [db.folder / f"worker-{place + 1}.log" for place in range(count)]
    found = Workers({log: _start(db, log) for log in logs})
    try:
        with db.connect("owner") as conn:
            _await(
                found,
                lambda: conn.execute(_SQL.count_running_workers).fetchone() == (count,),
            )
        yield found
    finally:
        found.stop(db.settings.deadline_seconds + _DRAIN_MARGIN)


def _start(db: Database, log: Path) -> subprocess.Popen[bytes]:
    with log.open("ab") as out:
        return subprocess.Popen(  # noqa: S603 - our own program
            tethered(module_argv("fencepost.worker")), env=dict(db.environ), stdout=out, stderr=out
        )


def _await(found: Workers, is_ready: Callable[[], bool]) -> None:
    until, tick = time.monotonic() + _PATIENCE, threading.Event()
    while not is_ready():
        found.check()
        if time.monotonic() > until:
            raise WorkerError("the workers are not ready in time")
        tick.wait(0.05)


def _end_of(log: Path) -> str:
    lines = log.read_text(encoding="utf-8", errors="replace").split("\n")
    return " / ".join(line for line in lines if line)[-500:]
