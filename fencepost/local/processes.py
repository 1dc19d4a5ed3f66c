"""Starts, supervises and stops the worker and dashboard processes."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Final, Self

from fencepost.local import tether
from fencepost.local.signals import SignalSafeEvent, call_on_sighup

MAX_RESTART_DELAY_SECONDS: Final = 30.0  # the longest wait before restarting a crashed program
_UPTIME_TO_RESET_BACKOFF_SECONDS: Final = 60.0  # uptime after which the restart backoff resets
_GRACE_AFTER_2ND_SIGNAL_SECONDS: Final = 5.0  # grace period after a second stop signal


def argv_to_run_module(module: str, *arguments: str) -> list[str]:
    """Return the command that runs a module. ``-P`` stops local files from shadowing it."""
    return [sys.executable, "-P", "-m", module, *arguments]


def argv_exiting_with_parent(argv: Sequence[str]) -> list[str]:
    """Wrap a command so that it exits with the thread that starts it. Needs an absolute path."""
    return [sys.executable, "-I", tether.__file__, str(os.getpid()), *argv]


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """A program to keep running. Its output is appended to ``log``, or else goes to ours.

    ``argv[0]`` must be an absolute path, and ``environ`` is the complete environment.
    """

    name: str
    argv: Sequence[str]
    environ: Mapping[str, str] = field(repr=False)
    log: Path | None = None


class StopSignalListener:
    """Context manager that turns SIGTERM, SIGINT and SIGHUP into an ``event`` to wait for.

    Only a SIGINT during the stop is urgent. Platforms send SIGTERM to every process, and parents
    such as tini pass theirs on, so one request to stop can arrive many times.
    """

    def __init__(self, *, on_urgent: Callable[[], object] = lambda: None) -> None:
        self.event: Final = SignalSafeEvent()
        self._on_urgent = on_urgent
        self._is_urgent = False
        self._exit = ExitStack()

    def __enter__(self) -> Self:
        self._later_sigterm = signal.getsignal(signal.SIGTERM)
        signal.signal(signal.SIGTERM, self._on_sigterm)
        previous = signal.signal(signal.SIGINT, self._on_sigint)
        self._exit.callback(signal.signal, signal.SIGINT, previous)
        self._exit.enter_context(call_on_sighup(self.request_stop))
        return self

    def __exit__(self, *_exc_info: object) -> None:
        signal.signal(signal.SIGTERM, self._later_sigterm)
        self._exit.close()

    def _on_sigterm(self, _number: int, _frame: FrameType | None) -> None:
        self._later_sigterm = signal.SIG_IGN  # a late repeat must not interrupt the exit
        self.request_stop()

    def _on_sigint(self, _number: int, _frame: FrameType | None) -> None:
        if self.is_stop_requested:
            self._is_urgent = True
            self._on_urgent()
        self.request_stop()

    @property
    def is_stop_requested(self) -> bool:
        """Whether a stop was requested."""
        return self.event.is_set()

    @property
    def was_signalled_twice(self) -> bool:
        """Whether SIGINT arrived after a stop was requested."""
        return self._is_urgent

    def request_stop(self) -> None:
        """Request a stop without a signal."""
        self.event.set()

    def wait(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for a stop request, and return whether there was one."""
        return self.event.wait(seconds)


@dataclass(slots=True)
class _SupervisedProcess:
    program: ProcessSpec
    process: subprocess.Popen[bytes] | None = None
    started_at: float = 0.0
    crashes: int = 0
    due_at: float = 0.0

    def send_signal(self, number: signal.Signals) -> None:
        """Signal the program, but not its children."""
        if self.process is not None:
            self.process.send_signal(number)

    def exit_status(self) -> int | None:
        """Return the exit status, or None while running. Kills any children left behind."""
        if self.process is None or self.process.poll() is None:
            return None
        self.kill()
        return self.process.returncode

    def kill(self) -> None:
        """Kill the program and its children."""
        if self.process is not None:
            with suppress(ProcessLookupError):  # every process in the group has already exited
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Supervisor:
    """Keeps programs running, and reports exits and restarts to ``say``.

    Each runs in its own session, so Ctrl-C reaches only the supervisor, which forwards it once. Use
    it from the main thread: the kernel stops the programs when their starting thread exits.
    """

    def __init__(self, programs: Sequence[ProcessSpec], *, say: Callable[[str], None]) -> None:
        self._say = say
        self._supervised = [_SupervisedProcess(program) for program in programs]

    def start_programs(self) -> None:
        """Start every program that is not running."""
        for running in self._supervised:
            if running.process is None:
                self._spawn_process(running)

    def add_program(self, program: ProcessSpec) -> None:
        """Start one more program."""
        running = _SupervisedProcess(program)
        self._supervised.append(running)
        self._spawn_process(running)

    def pid_of_program(self, name: str) -> int:
        """Return the process id of a program. Raises ProcessLookupError if it is not running."""
        for running in self._supervised:
            if running.program.name == name and running.process is not None:
                return running.process.pid
        raise ProcessLookupError(f"{name} is not running")

    @property
    def exited_programs(self) -> list[tuple[str, int]]:
        """The name and exit status of each program that has exited since its last start."""
        statuses = ((running.program.name, running.exit_status()) for running in self._supervised)
        return [(name, status) for name, status in statuses if status is not None]

    def restart_exited_programs(self) -> None:
        """Restart exited programs with exponential backoff. Call this periodically."""
        now = time.monotonic()
        for running in self._supervised:
            status = running.exit_status()
            if status is not None:
                was_stable = now - running.started_at >= _UPTIME_TO_RESET_BACKOFF_SECONDS
                running.crashes = 1 if was_stable else running.crashes + 1
                delay = min(MAX_RESTART_DELAY_SECONDS, 2.0 ** (running.crashes - 1))
                running.process = None
                running.due_at = now + delay
                how = describe_exit(status)
                self._say(f"{running.program.name} {how}; starting it again in {delay:g} s")
            if running.process is None and now >= running.due_at:
                self._spawn_process(running)

    def stop(self, patience: float, *, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """Stop all programs, killing any that remain after ``patience`` seconds.

        ``is_urgent`` is polled. Once it is true, they get SIGINT, to exit immediately.
        """
        live = [running for running in self._supervised if running.process is not None]
        for running in live:
            running.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + patience
        escalated = False
        tick = threading.Event()
        while live := [running for running in live if running.exit_status() is None]:
            if is_urgent() and not escalated:
                escalated = True
                deadline = min(deadline, time.monotonic() + _GRACE_AFTER_2ND_SIGNAL_SECONDS)
                for running in live:
                    running.send_signal(signal.SIGINT)
            if time.monotonic() >= deadline:
                break
            tick.wait(0.05)
        for running in live:
            self._say(f"{running.program.name} does not stop; killing it")
            running.kill()

    def _spawn_process(self, running: _SupervisedProcess) -> None:
        program = running.program
        with ExitStack() as stack:
            log = stack.enter_context(program.log.open("ab")) if program.log else None
            running.process = subprocess.Popen(  # noqa: S603 - our own programs
                argv_exiting_with_parent(program.argv),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=dict(program.environ),
                start_new_session=True,
            )
        running.started_at = time.monotonic()


def describe_exit(status: int) -> str:
    """Describe an exit status: ``ended with status 1``, ``was killed by SIGKILL``."""
    if status < 0:
        return f"was killed by {signal.Signals(-status).name}"
    return f"ended with status {status}"


def flush_or_discard_stderr() -> None:
    """Flush stderr before exiting, and discard output that cannot be written.

    Python exits with 120 if its final flush fails, for example on a full disk. A service manager
    would then treat a clean shutdown as a failure.
    """
    try:
        sys.stderr.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
