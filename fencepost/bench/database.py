"""The benchmark's temporary database and the processes that run against it."""

import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from importlib.resources import files
from pathlib import Path
from typing import Any, Final

from psycopg import Connection, sql

from fencepost.bench import machine
from fencepost.bench.plan import BenchmarkPlan
from fencepost.encryption.keyring import Keyring
from fencepost.errors import FencepostError, SettingsError
from fencepost.local.postgres import EmbeddedServer
from fencepost.local.processes import argv_exiting_with_parent, describe_exit
from fencepost.settings import Settings
from fencepost.store.connections import (
    DatabaseRole,
    connect,
    connect_without_role,
    translate_database_errors,
)
from fencepost.store.installation.migration import migrate
from fencepost.store.queries import load_named_statements
from fencepost.store.roles import Roles

_INHERITED_ENV_SETTINGS: Final = (
    "CONCURRENCY", "CONNECT_SECONDS", "DEADLINE_SECONDS", "KEEP_RESPONSES", "LEASE_SECONDS",
    "MAX_IN_FLIGHT_PER_SUBSCRIPTION", "CONNECTION_LIMIT",
)  # fmt: skip
"""Settings inherited from the environment because they affect the results."""

_PREALLOCATED_WAL_SEGMENTS: Final = 32  # enough WAL for about 100,000 deliveries
_SQL: Final = load_named_statements("bench.sql")
_PROCESS_START_TIMEOUT_SECONDS: Final = 60.0
_EXTRA_STOP_TIMEOUT_SECONDS: Final = 30.0


@dataclass(frozen=True, slots=True)
class BenchmarkDatabase:
    """An empty, migrated database, and the environment for processes that use it."""

    settings: Settings
    environ: Mapping[str, str] = field(repr=False)
    folder: Path  # a temporary directory for logs and configuration files
    python: str = sys.executable  # the interpreter with the Fencepost version to measure
    admin_url: str = field(default="", repr=False)  # a login that may run CHECKPOINT

    def run_fencepost_cli(self, *arguments: str) -> str:
        """Run a ``fencepost`` command on this database and return its output."""
        return run_fencepost_command(self.python, self.environ, *arguments)

    def connect(self, role: DatabaseRole) -> Connection[Any]:
        """Connect in autocommit mode, without a statement timeout."""
        url = self.environ["FENCEPOST_DATABASE_URL"]
        conn = connect(url, role=role, schema=self.settings.schema, name="fencepost bench")
        conn.execute("SET statement_timeout = 0")
        return conn


def table_name(conn: Connection[Any], name: str, *, former: str) -> sql.Identifier:
    """Return a table's name in the release that is measured."""
    ((found,),) = conn.execute(_SQL.read_table_name, {"name": name, "former": former})
    return sql.Identifier(found)


@contextmanager
def temporary_database(
    plan: BenchmarkPlan, *, say: Callable[[str], None], python: str = sys.executable
) -> Iterator[BenchmarkDatabase]:
    """Create a temporary database on the configured server, or else on an embedded one."""
    configured = Settings.load()
    folder = Path(tempfile.mkdtemp(prefix="fencepost-bench-"))
    try:
        folder.chmod(0o711)  # nginx and PostgreSQL may run as other users, and must enter it
        url = None if configured.is_embedded else configured.database_url
        if url is not None and not _may_create_database(url):
            say("this login may not create databases; using an embedded server instead")
            url = None
        server = _embedded_database(folder) if url is None else _temp_db_on_existing_server(url)
        with server as (database_url, admin_url):
            environ = benchmark_environ(plan, folder, database_url)
            settings = Settings.load(environ)
            if python == sys.executable:
                migrate(database_url, settings.schema)
            else:
                environ.pop("PYTHONPATH", None)  # it could make the other release run this code
                run_fencepost_command(python, environ, "migrate")
            yield BenchmarkDatabase(settings, environ, folder, python, admin_url)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _embedded_database(folder: Path) -> Iterator[tuple[str, str]]:
    with EmbeddedServer(folder / "home") as server:
        preallocate_wal(server.superuser_url())
        yield server.url(), server.superuser_url()


def preallocate_wal(url: str) -> None:
    """Preallocate WAL segments, as a server that has been running for a while would have.

    Creating one writes and syncs 16 MB of zeros, which stalls every commit for up to 250 ms. After
    a checkpoint the segments are recycled.
    """
    with translate_database_errors(), connect_without_role(url) as conn:
        for _ in range(_PREALLOCATED_WAL_SEGMENTS):
            conn.execute("SELECT pg_logical_emit_message(true, 'bench', ''), pg_switch_wal()")
        conn.execute("CHECKPOINT")


@contextmanager
def _temp_db_on_existing_server(url: str) -> Iterator[tuple[str, str]]:
    name = f"fencepost_bench_{secrets.token_hex(4)}"
    _execute_sql(url, sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
    separator = "&" if "?" in url else "?"
    try:
        # The appended dbname overrides the database that the URL already names.
        own_url = f"{url}{separator}dbname={name}"
        _check_database_name(own_url, name)
        yield own_url, url
    finally:
        _execute_sql(url, sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))
        # Beside another installation, it had roles that are named after it.
        roles = sql.SQL(", ").join(map(sql.Identifier, Roles(name).all))
        _execute_sql(url, sql.SQL("DROP ROLE IF EXISTS {}").format(roles))


def _check_database_name(url: str, name: str) -> None:
    """Refuse a pooler that leads every name to one database, which would be the user's own."""
    with translate_database_errors(), connect_without_role(url) as conn:
        ((reached,),) = conn.execute("SELECT current_database()")
    if reached != name:
        raise SettingsError(
            f"a connection to the benchmark's database reached {reached} instead;"
            " set FENCEPOST_DATABASE_URL to the server itself, not to a pooler"
        )


def _execute_sql(url: str, statement: sql.Composed) -> None:
    with translate_database_errors(), connect_without_role(url) as conn:
        conn.execute(statement)


def _may_create_database(url: str) -> bool:
    with translate_database_errors(), connect_without_role(url, timeout=5) as conn:
        row = conn.execute(
            "SELECT rolsuper OR rolcreatedb AND rolcreaterole FROM pg_roles"
            " WHERE rolname = current_user"
        ).fetchone()
    return row is not None and bool(row[0])


def benchmark_environ(plan: BenchmarkPlan, folder: Path, url: str) -> dict[str, str]:
    """Return the environment for a benchmark's processes, with new keys."""
    inherited = {
        name: text
        for name, text in os.environ.items()
        if not name.startswith("FENCEPOST_")
        or name.removeprefix("FENCEPOST_") in _INHERITED_ENV_SETTINGS
    }
    overrides = {
        "ALLOW_HTTP": "1",
        "ALLOW_NETWORKS": "127.0.0.0/8",
        "TENANT_ALLOW_NETWORKS": "127.0.0.0/8",
        "DATABASE_URL": url,
        "ENDPOINT_KEYS": Keyring.generate_key_setting(),
        "ENVIRONMENT": "bench",
        "HOME": str(folder / "home"),
        "KEYS": Keyring.generate_key_setting(),
        "NODE_NAME": "bench",
        "SCHEMA": "public",  # the simulated application's statements name no schema
        "SECRET_KEY": secrets.token_urlsafe(32),
        "TRANSPORT": plan.transport,
    }
    return inherited | {f"FENCEPOST_{name}": text for name, text in overrides.items()}


class SubprocessFailedError(FencepostError):
    """A process failed, or did not finish its work in time."""


class RunningSubprocesses:
    """Running processes, keyed by log file."""

    def __init__(self, processes: dict[Path, subprocess.Popen[bytes]]) -> None:
        self._processes = processes

    @property
    def pids(self) -> dict[str, int]:
        """The process ids by name."""
        return {log.stem: process.pid for log, process in self._processes.items()}

    def wait_until(
        self,
        description: str,
        is_done: Callable[[], bool],
        *,
        timeout: float = _PROCESS_START_TIMEOUT_SECONDS,
    ) -> None:
        """Poll a condition. Raise SubprocessFailedError on timeout, or if a process exits."""
        until = time.monotonic() + timeout
        tick = threading.Event()
        while not is_done():
            self.raise_if_any_exited()
            if time.monotonic() > until:
                raise SubprocessFailedError(f"timed out waiting for {description}")
            tick.wait(0.02)

    def wait_for_workers(self, conn: Connection[Any], count: int) -> None:
        """Wait until this many workers are running."""
        self.wait_until(
            "the workers to start",
            lambda: conn.execute(_SQL.count_running_workers).fetchone() == (count,),
        )

    def wait_until_delivered(self, conn: Connection[Any], event_type: str, events: int) -> None:
        """Wait until the database has this many events of a type, each delivered once."""
        params = {"event_type": event_type}
        self.wait_until(
            f"the records of {events} events",
            lambda: (
                conn.execute(_SQL.count_published_and_delivered, params).fetchone()
                == (events, events)
            ),
        )

    def raise_if_any_exited(self, *, unless_with: int | None = None) -> None:
        """Raise SubprocessFailedError if a process has exited, unless with the given status."""
        for log, process in self._processes.items():
            if (status := process.poll()) is not None and status != unless_with:
                raise SubprocessFailedError(
                    f"{log.stem} {describe_exit(status)}: {_read_log_tail(log)}"
                )

    def cpu_seconds(self) -> float:
        """Return the total CPU time used so far."""
        return sum(machine.process_cpu_seconds(process.pid) for process in self._processes.values())

    def largest_rss_mb(self, *, peak: bool = False) -> float | None:
        """Return the current or peak RSS of the largest process, or None if unknown."""
        return machine.largest_rss_mb(
            (process.pid for process in self._processes.values()), peak=peak
        )

    def stop(self, timeout: float) -> None:
        """Terminate the processes, and kill any still running after ``timeout`` seconds."""
        for process in self._processes.values():
            process.terminate()
        until = time.monotonic() + timeout
        for process in self._processes.values():
            try:
                process.wait(max(0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


def run_fencepost_command(python: str, environ: Mapping[str, str], *arguments: str) -> str:
    """Run a ``fencepost`` command and return its output, or raise SubprocessFailedError."""
    argv = argv_exiting_with_parent(_fencepost_argv(python, *arguments))
    result = subprocess.run(argv, env=environ, capture_output=True, text=True, check=False)  # noqa: S603 - our own program
    if result.returncode:
        output = (result.stdout + result.stderr)[-1000:]
        raise SubprocessFailedError(
            f"fencepost {arguments[0]} {describe_exit(result.returncode)}: {output}"
        )
    return result.stdout.strip()


def running_workers(
    db: BenchmarkDatabase, count: int
) -> AbstractContextManager[RunningSubprocesses]:
    """Start workers, wait until all are ready, and stop them when the block exits."""
    argv = [db.python, "-P", "-m", "fencepost.worker"]
    commands = {f"worker-{index + 1}": argv for index in range(count)}
    return _running_fencepost_processes(db, commands, db.environ, count)


@dataclass(frozen=True, slots=True)
class LaunchedWorker:
    """A worker that takes orders on stdin."""

    process: subprocess.Popen[bytes]
    pool: RunningSubprocesses

    def ask(self, order: object) -> Any:  # noqa: ANN401
        """Send an order as a line of JSON, and return the answer."""
        assert self.process.stdin  # noqa: S101 - stdin and stdout are pipes
        assert self.process.stdout  # noqa: S101
        with suppress(BrokenPipeError):
            self.process.stdin.write(json.dumps(order).encode() + b"\n")
        if not (line := self.process.stdout.readline()):
            self.process.wait()
            self.pool.raise_if_any_exited()
        return json.loads(line)


@contextmanager
def launched_worker(
    db: BenchmarkDatabase, launcher: str, settings: Mapping[str, str]
) -> Iterator[LaunchedWorker]:
    """Run a worker through a program of ``launchers/``."""
    program = files("fencepost.bench.launchers") / launcher
    log = db.folder / "worker.log"
    with (
        log.open("ab") as out,
        subprocess.Popen(  # noqa: S603 - our own program
            argv_exiting_with_parent([db.python, "-P", str(program)]),
            env={**db.environ, **settings},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=out,
            bufsize=0,
        ) as process,
    ):
        pool = RunningSubprocesses({log: process})
        try:
            yield LaunchedWorker(process, pool)
        finally:
            pool.stop(db.settings.deadline_seconds)


def running_workers_and_api(
    db: BenchmarkDatabase, count: int, port: int
) -> AbstractContextManager[RunningSubprocesses]:
    """Run ``count`` workers and the API with the commands that an operator uses."""
    commands = {
        "workers": _fencepost_argv(db.python, "worker", f"--processes={count}"),
        "API": _fencepost_argv(db.python, "dashboard"),
    }
    return _running_fencepost_processes(
        db, commands, {**db.environ, "FENCEPOST_BIND": f"127.0.0.1:{port}"}, count
    )


def _fencepost_argv(python: str, *arguments: str) -> list[str]:
    return [python, "-P", "-m", "fencepost", *arguments]


@contextmanager
def _running_fencepost_processes(
    db: BenchmarkDatabase, commands: Mapping[str, list[str]], environ: Mapping[str, str], count: int
) -> Iterator[RunningSubprocesses]:
    timeout = db.settings.deadline_seconds + _EXTRA_STOP_TIMEOUT_SECONDS
    with running_processes(commands, db.folder, environ, stop_timeout=timeout) as pool:
        with db.connect("owner") as conn:
            pool.wait_for_workers(conn, count)
        yield pool


@contextmanager
def running_processes(
    commands: Mapping[str, Sequence[str]],
    folder: Path,
    environ: Mapping[str, str],
    *,
    stop_timeout: float = _EXTRA_STOP_TIMEOUT_SECONDS,
) -> Iterator[RunningSubprocesses]:
    """Run commands for the duration of the block, each with a log of its name in ``folder``."""
    processes: dict[Path, subprocess.Popen[bytes]] = {}
    pool = RunningSubprocesses(processes)
    try:
        for name, argv in commands.items():
            log = folder / f"{name}.log"
            with log.open("ab") as out:
                processes[log] = subprocess.Popen(  # noqa: S603 - nginx or our own program
                    argv_exiting_with_parent(argv), env=environ, stdout=out, stderr=out
                )
        yield pool
    finally:
        pool.stop(stop_timeout)


def _read_log_tail(log: Path) -> str:
    lines = log.read_text(encoding="utf-8", errors="replace").split("\n")
    return " / ".join(line for line in lines if line)[-500:]
