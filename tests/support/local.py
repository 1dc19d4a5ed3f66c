"""Runs long-lived commands such as ``fencepost up`` as subprocesses."""

import re
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import pytest

from support.waiting import LIMIT, eventually

FIRST_START_LIMIT = 2 * LIMIT
"""A first start creates and migrates a database, which takes 45 seconds beside other tests."""


class Command:
    """A running ``fencepost …`` whose output is collected as it comes."""

    def __init__(self, environ: Mapping[str, str], *args: str) -> None:
        self.environ = dict(environ)
        self.process = subprocess.Popen(
            [sys.executable, "-P", "-m", "fencepost", *args],
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.output = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout as lines:
            for line in lines:
                self.output += line

    def says(self, pattern: str, *, within: float = FIRST_START_LIMIT) -> re.Match[str]:
        def has_ended_or_said() -> bool:
            return self.process.poll() is not None or re.search(pattern, self.output) is not None

        with suppress(AssertionError):  # the assertion below shows the output
            eventually(has_ended_or_said, within=within)
        if self.process.poll() is not None:
            self._reader.join()
        found = re.search(pattern, self.output)
        assert found is not None, self.output
        return found

    def wait(self) -> int:
        status = self.process.wait(FIRST_START_LIMIT)
        self._reader.join()
        return status

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        self.process.send_signal(number)
        return self.wait()

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Run another command beside it, with the same settings."""
        argv = [sys.executable, "-P", "-m", "fencepost", *args]
        return subprocess.run(
            argv, env=self.environ, capture_output=True, text=True, check=False, timeout=60
        )


def processes_of(home: Path) -> dict[int, str]:
    """Return the command lines of the processes that use this home folder, by pid."""
    found = {}
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            command = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode().strip()
            environ = (folder / "environ").read_bytes()
        except OSError:
            continue
        if str(home) in command or f"FENCEPOST_HOME={home}\0".encode() in environ + b"\0":
            found[int(folder.name)] = command
    return found


def wait_until_nothing_runs(home: Path) -> None:
    try:
        eventually(lambda: not processes_of(home))
    except AssertionError:
        pytest.fail(f"still running: {processes_of(home)}")
