"""Runs ``fencepost demo`` in a temporary folder, for the manual's pictures."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, cast


class Run:
    """A running installation."""

    def __init__(self, output: IO[str], environ: dict[str, str]) -> None:
        self._output, self._environ, self._printed = output, environ, ""

    def read(self, pattern: str) -> str:
        """Wait for its output to match, and return the first group."""
        while not (found := re.search(pattern, self._printed)):
            if not (line := self._output.readline()):
                raise SystemExit(f"Fencepost ended:\n{self._printed}")
            self._printed += line
        return found[1]

    def command(self, *words: str) -> str:
        """Run a command beside it, and return what that printed."""
        argv = [sys.executable, "-m", "fencepost", *words]
        return subprocess.check_output(argv, env=self._environ, text=True).strip()  # noqa: S603


@contextmanager
def running(command: str, **settings: str) -> Iterator[Run]:
    """Start the command, and stop it afterwards."""
    with tempfile.TemporaryDirectory() as folder:
        settings |= {"home": f"{folder}/home", "node_name": "demo"}
        environ = os.environ | {f"FENCEPOST_{k.upper()}": v for k, v in settings.items()}
        argv = [sys.executable, "-m", "fencepost", command]
        with subprocess.Popen(argv, env=environ, stdout=subprocess.PIPE, text=True) as process:  # noqa: S603
            try:
                own_home = {"FENCEPOST_HOME": f"{folder}/home/demo"} if command == "demo" else {}
                yield Run(cast("IO[str]", process.stdout), environ | own_home)
            finally:
                process.terminate()
                process.communicate()
