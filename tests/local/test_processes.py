"""The supervisor restarts its processes, stops them gracefully, and leaves none running."""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from fencepost.local import tether
from fencepost.local.processes import (
    ProcessSpec,
    StopSignalListener,
    Supervisor,
    argv_to_run_module,
    describe_exit,
)
from support.programs import is_alive
from support.waiting import eventually

SAYS_ITS_ID = "import os, sys, signal; print(os.getpid(), flush=True); "


class Bench:
    """Supervised programs whose output is read from their logs."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.said: list[str] = []
        self.programs: list[ProcessSpec] = []

    def add(self, name: str, code: str) -> None:
        argv = [sys.executable, "-c", code]
        log = self.folder / f"{name}.log"
        self.programs.append(ProcessSpec(name, argv, dict(os.environ), log))

    def start(self) -> Supervisor:
        supervisor = Supervisor(self.programs, say=self.said.append)
        supervisor.start_programs()
        return supervisor

    def read(self, name: str) -> list[int]:
        log = self.folder / f"{name}.log"
        return [int(word) for word in log.read_text().split() if word.isdigit()]

    def ids(self, name: str, count: int = 1) -> list[int]:
        eventually(lambda: len(self.read(name)) >= count)
        return self.read(name)


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    bench = Bench(tmp_path)
    yield bench
    for log in tmp_path.glob("*.log"):
        for pid in bench.read(log.stem):
            assert not is_alive(pid), "a test left a process running"


def test_stop_terminates_a_process_without_sigkill(bench: Bench) -> None:
    bench.add("polite", SAYS_ITS_ID + "signal.pause()")
    supervisor = bench.start()
    (pid,) = bench.ids("polite")
    supervisor.stop(20)
    assert not is_alive(pid)
    assert bench.said == []


def test_process_that_ignores_sigterm_is_killed_with_its_children(bench: Bench) -> None:
    bench.add(
        "stubborn",
        "import subprocess; signal = __import__('signal'); signal.signal(15, signal.SIG_IGN); "
        "child = subprocess.Popen(['sleep', '1000']); print(child.pid, flush=True); "
        + SAYS_ITS_ID
        + "\nwhile True: signal.pause()",
    )
    supervisor = bench.start()
    pids = bench.ids("stubborn", 2)
    supervisor.stop(0.1)
    eventually(lambda: not any(map(is_alive, pids)))
    assert bench.said == ["stubborn does not stop; killing it"]


def test_urgent_stop_sends_sigint_after_sigterm(bench: Bench) -> None:
    bench.add(
        "slow",
        "import signal, os, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: os.write(1, b'asked'))\n"
        "signal.signal(signal.SIGINT, lambda *_: os._exit(0))\n"
        "print(os.getpid(), flush=True)\nwhile True: time.sleep(0.05)",
    )
    supervisor = bench.start()
    (pid,) = bench.ids("slow")
    supervisor.stop(20, is_urgent=lambda: "asked" in (bench.folder / "slow.log").read_text())
    assert not is_alive(pid)
    assert bench.said == [], "the second signal was enough"


@pytest.mark.slow
def test_exited_process_is_restarted_with_backoff_and_reported(bench: Bench) -> None:
    bench.add("frail", SAYS_ITS_ID + "sys.exit(3)")
    supervisor = bench.start()

    def has_started(times: int) -> bool:
        supervisor.restart_exited_programs()
        return len(bench.read("frail")) >= times

    eventually(lambda: has_started(3))
    supervisor.stop(5)
    assert bench.said[:2] == [
        "frail ended with status 3; starting it again in 1 s",
        "frail ended with status 3; starting it again in 2 s",
    ]


def test_children_of_an_exited_process_are_killed(bench: Bench) -> None:
    bench.add(
        "parent",
        "import subprocess; print(subprocess.Popen(['sleep', '1000']).pid, flush=True); "
        + SAYS_ITS_ID,
    )
    supervisor = bench.start()
    child, _ = bench.ids("parent", 2)
    eventually(lambda: supervisor.exited_programs)
    eventually(lambda: not is_alive(child))
    supervisor.stop(5)


def test_programs_end_when_their_supervisor_is_killed(tmp_path: Path) -> None:
    log = tmp_path / "child.log"
    code = (
        "import os, signal, sys; from pathlib import Path\n"
        "from fencepost.local.processes import ProcessSpec, Supervisor\n"
        f"argv = [sys.executable, '-c', {SAYS_ITS_ID + 'signal.pause()'!r}]\n"
        f"program = ProcessSpec('child', argv, dict(os.environ), Path({str(log)!r}))\n"
        "Supervisor([program], say=print).start_programs()\nsignal.pause()"
    )
    starter = subprocess.Popen([sys.executable, "-c", code])
    pid = int(eventually(lambda: log.exists() and log.read_text().strip()))
    starter.kill()
    starter.wait()
    eventually(lambda: not is_alive(pid))


def test_a_repeated_sigterm_is_one_request_and_a_further_sigint_is_urgent(request) -> None:
    before = signal.getsignal(signal.SIGTERM)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))
    with StopSignalListener() as stop:
        assert not stop.wait(0)
    assert signal.getsignal(signal.SIGTERM) is before
    with StopSignalListener() as stop:
        sender = threading.Timer(0.01, os.kill, (os.getpid(), signal.SIGTERM))
        sender.start()
        assert stop.wait(20)
        sender.join()
        signal.raise_signal(signal.SIGTERM)
        assert not stop.was_signalled_twice
        signal.raise_signal(signal.SIGINT)
        assert stop.was_signalled_twice
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN


def test_describe_exit_names_the_signal_or_status() -> None:
    assert describe_exit(-9) == "was killed by SIGKILL"
    assert describe_exit(1) == "ended with status 1"


@pytest.mark.slow
def test_our_programs_are_not_shadowed_by_the_current_folder(tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text("raise SystemExit(77)")
    argv = argv_to_run_module("fencepost.worker", "--help")
    assert subprocess.run(argv, cwd=tmp_path, check=False, capture_output=True).returncode != 77


@pytest.mark.parametrize("killed", ["parent", "program"])
def test_without_prctl_a_watcher_ends_the_program_and_ends_with_it(killed: str) -> None:
    as_on_macos = (
        "import os, runpy, sys; main = runpy.run_path(sys.argv[1])['main'];"
        " sys.platform = 'darwin'; main(os.getppid(), sys.argv[2:])"
    )
    program = [sys.executable, "-c", SAYS_ITS_ID + "signal.pause()"]
    tethered = [sys.executable, "-c", as_on_macos, tether.__file__, *program]
    command = ["sh", "-c", '"$@" & exec cat', "sh", *tethered]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        pid = int(parent.stdout.readline())
        (watcher,) = psutil.Process(pid).children()
        if killed == "parent":
            parent.kill()
            parent.wait()
        else:
            os.kill(pid, signal.SIGKILL)
        eventually(lambda: not is_alive(pid) and not is_alive(watcher.pid))
