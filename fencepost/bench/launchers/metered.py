"""Runs a worker whose costs ``fencepost bench --part lifetime`` can tell apart by stage.

Retention gets a connection of its own, and makes a pass only when told. Each line of stdin is an
order in JSON, and is answered on stdout. The file is run by path, so that it can start the worker
of another release.
"""

import json
import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

from psycopg import Connection

from fencepost.worker import __main__ as program
from fencepost.worker import worker
from fencepost.worker.jobs import BackgroundJobSupervisor, upkeep
from fencepost.worker.loop import ReconnectingDbConnection, StepFunction

_POLL_SECONDS: Final = 0.1
_LONGEST_REST_SECONDS: Final = 30.0  # a longer pause means that the pass is over


class _Expiry:
    """Wraps the worker's retention step."""

    step: StepFunction
    db: ReconnectingDbConnection
    thread: threading.Thread | None = None
    is_in_step = False
    is_due = False
    began_at: float | None = None
    pass_seconds = 0.0
    cpu_seconds = 0.0

    def begin(self, now: str) -> None:
        """Begin a pass. Only a benchmark's database takes its time from ``bench.now``."""
        with self.db.borrow() as conn:
            conn.execute("SELECT set_config('bench.now', %s, false)", [now])
        self.began_at = None
        self.is_due = True

    def __call__(self) -> float:
        if not self.is_due:
            return _POLL_SECONDS
        self.began_at = self.began_at or time.monotonic()
        self.thread = threading.current_thread()
        cpu_before = time.thread_time()
        self.is_in_step = True
        try:
            pause = self.step()
        finally:
            self.is_in_step = False
        self.cpu_seconds += time.thread_time() - cpu_before
        self.pass_seconds = time.monotonic() - self.began_at
        self.is_due = pause < _LONGEST_REST_SECONDS
        return pause if self.is_due else _POLL_SECONDS


_expiry: Final = _Expiry()
_run_thread: Final = threading.Thread.run
_ended_threads: Final[list[tuple[str, float]]] = []
_sessions: Final[set[Connection[Any]]] = set()
_asked_sessions: Final[set[Connection[Any]]] = set()


class _Jobs(BackgroundJobSupervisor):
    def make_supervised_step(self, name: str, step: StepFunction) -> StepFunction:
        if name == "retention":
            _expiry.step = step
            step = _expiry
        return super().make_supervised_step(name, step)


class _Connection(ReconnectingDbConnection):
    @contextmanager
    def borrow(self) -> Iterator[Connection[Any]]:
        is_expiring = _expiry.is_in_step and threading.current_thread() is _expiry.thread
        with ReconnectingDbConnection.borrow(_expiry.db if is_expiring else self) as conn:
            _sessions.add(conn)
            yield conn
            _report_if_asked(conn)

    def report_idle_sessions(self) -> None:
        with self._connection_returned:
            for conn in self._idle:
                _report_if_asked(conn)


def _report_if_asked(conn: Connection[Any]) -> None:
    if conn in _asked_sessions:
        conn.execute("SELECT pg_stat_force_next_flush()")
        _asked_sessions.discard(conn)


class _Rollup(upkeep.StatisticsRollupStep):
    def catch_up(self) -> None:
        self._is_behind = True
        while self() == 0:
            pass


class _Worker(worker.Worker):
    def run(self, stop: threading.Event) -> int:
        _expiry.db = self._make_step_connection("expiry")
        threading.Thread(target=self._follow_stdin, args=(stop,), daemon=True).start()
        return super().run(stop)

    def _close_idle_db_connections(self) -> None:
        """Keep them, since a session's figures end with it."""

    def _follow_stdin(self, stop: threading.Event) -> None:
        try:
            for line in sys.stdin:
                print(json.dumps(self._obey(json.loads(line))), flush=True)  # noqa: T201
        finally:
            stop.set()

    def _obey(self, order: dict[str, str]) -> object:
        self._idle_detector.mark_active()  # real traffic has no gaps between rounds
        match order["do"]:
            case "expire":
                _expiry.begin(order["now"])
            case "read_pass_seconds":
                return None if _expiry.is_due else _expiry.pass_seconds
            case "roll_up":
                keep = timedelta(days=self._settings.retention_days)
                _Rollup(self._upkeep_db, keep=keep).catch_up()
            case "read_cpu":
                self._report_wal()
                return _cpu_seconds_by_thread()
            case unknown:
                raise ValueError(f"unknown order: {unknown}")
        return None

    def _report_wal(self) -> None:
        """Have each session report its WAL, which PostgreSQL puts off for up to ten seconds."""
        _asked_sessions.update(_sessions)
        tick = threading.Event()
        while not all(conn.closed for conn in _asked_sessions.copy()):
            for db in self._connections:
                if isinstance(db, _Connection):
                    db.report_idle_sessions()
            tick.wait(0.01)


def _run_and_record_cpu(thread: threading.Thread) -> None:
    _run_thread(thread)
    _ended_threads.append((thread.name, time.thread_time()))


def _cpu_seconds_by_thread() -> dict[str, float]:
    seconds = defaultdict(float, expiry=_expiry.cpu_seconds)
    for name, used in _ended_threads:
        seconds[name] += used
    for thread in threading.enumerate():
        with suppress(OSError):  # the thread has ended
            stat = Path(f"/proc/self/task/{thread.native_id}/stat").read_bytes()
            user, system = stat.rpartition(b")")[2].split()[11:13]
            seconds[thread.name] += (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    if _expiry.thread:
        seconds[_expiry.thread.name] -= _expiry.cpu_seconds
    seconds["remainder"] = time.process_time() - sum(seconds.values())
    return seconds


if __name__ == "__main__":
    threading.Thread.run = _run_and_record_cpu  # type: ignore[method-assign,assignment]
    vars(worker).update(BackgroundJobSupervisor=_Jobs, ReconnectingDbConnection=_Connection)
    vars(program).update(Worker=_Worker)
    sys.exit(program.main())
