"""Runs workers, receivers and a release as subprocesses, with optional fault injection."""

import atexit
import base64
import json
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any, Final, Self

import psutil
from psycopg import Connection

from support import receiver
from support.receiver import Received
from support.waiting import eventually

# A worker that runs ``action`` each time it reaches the hook ``moment``.
_WITH_FAULT = """
import os, signal, sys
from fencepost.worker import hooks
from fencepost.worker.__main__ import main
def fault(what):
    {action}
hooks.register_hook({moment!r}, fault)
sys.exit(main({arguments!r}))
"""

KILL = "os.kill(os.getpid(), signal.SIGKILL)"
STOP = "signal.raise_signal(signal.SIGSTOP)"  # with os.kill, this thread could run on


def wait_for_workers(db: Connection[Any], count: int) -> None:
    """Wait until exactly ``count`` workers are registered as running."""

    def are_there() -> bool:
        row = db.execute("SELECT count(*) FROM webhook_workers WHERE state = 'running'").fetchone()
        return row == (count,)

    eventually(are_there)


def is_alive(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


class Running:
    """A subprocess that is killed on exit from ``with``. Its log is printed if the test failed."""

    def __init__(self, command: Sequence[str], environ: Mapping[str, str], log: Path) -> None:
        self.log = log
        self._out = log.open("ab")
        self.process = subprocess.Popen(
            command, env=dict(environ), stdout=self._out, stderr=self._out
        )

    @property
    def pid(self) -> int:
        return self.process.pid

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    def wait(self, timeout: float = 60) -> int:
        return self.process.wait(timeout)

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if self.is_running:
            self.process.kill()
        self.process.wait()
        self._out.close()
        if kind is not None:
            sys.stderr.write(self.log.read_text()[-4000:])


class Program(Running):
    """A worker process. If ``moment`` names a hook, the worker runs ``action`` there."""

    def __init__(
        self,
        environ: Mapping[str, str],
        log: Path,
        *,
        name: str,
        moment: str | None = None,
        action: str = KILL,
    ) -> None:
        arguments = ["--name", name]
        if moment is None:
            command = [sys.executable, "-P", "-m", "fencepost.worker", *arguments]
        else:
            script = _WITH_FAULT.format(moment=moment, action=action, arguments=arguments)
            command = [sys.executable, "-P", "-c", script]
        super().__init__(command, environ, log)


class ReceiverProgram(Running):
    """A receiver in a process of its own; see ``receiver``."""

    def __init__(self, environ: Mapping[str, str], folder: Path, *, name: str, script: str) -> None:
        self._requests = folder / f"{name}.requests"
        command = [sys.executable, receiver.__file__, "--script", script]
        super().__init__([*command, "--log", str(self._requests)], environ, folder / f"{name}.log")
        self.url = eventually(lambda: self.log.read_text().strip())

    def answer(self, script: str) -> None:
        """Replace the receiver's script of responses."""
        self._tell("script", script.encode())

    def release(self) -> None:
        """Respond to all held requests."""
        self._tell("release")

    def _tell(self, what: str, data: bytes = b"") -> None:
        request = urllib.request.Request(f"{self.url}/-/{what}", data=data)  # noqa: S310 - ours
        with urllib.request.urlopen(request, timeout=10):  # noqa: S310 - ours
            pass

    @property
    def requests(self) -> list[Received]:
        """Every request so far, from the receiver's log."""
        *complete, _being_written = self._requests.read_bytes().split(b"\n")
        lines = map(json.loads, complete)
        return [
            Received(
                at=line["at"],
                method=line["method"],
                target=line["target"],
                headers=tuple((name, value) for name, value in line["headers"]),
                body=base64.b64decode(line["body"]),
            )
            for line in lines
        ]


# The previous release, from its archive in ``tests/releases``, since a clone may lack the history.

RELEASES_FOLDER: Final = Path(__file__).parent.with_name("releases")
PREVIOUS: Final = "0.8.0"


@cache
def unpacked(release: str) -> Path:
    """Return the code of a release. Tests share it, so that it is compiled only once."""
    folder = tempfile.mkdtemp(prefix="fencepost-release-")
    atexit.register(shutil.rmtree, folder)
    with tarfile.open(RELEASES_FOLDER / f"{release}.tar.gz") as archive:
        archive.extractall(folder, filter="data")
    return Path(folder)


def of_release(release: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Adapt a program's environment so that it runs a release's code."""
    return {**environ, "PYTHONPATH": str(unpacked(release))}


def migrate_as(environ: Mapping[str, str], log: Path) -> None:
    """Run ``fencepost migrate`` of the release that ``environ`` selects."""
    command_as(environ, log, "migrate")


def command_as(environ: Mapping[str, str], log: Path, *arguments: str) -> None:
    """Run a command of the release that ``environ`` selects."""
    with Running([sys.executable, "-P", "-m", "fencepost", *arguments], environ, log) as program:
        assert program.wait() == 0
