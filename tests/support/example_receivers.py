"""Runs the receivers in ``examples/`` as real servers on loopback."""

import fcntl
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Final, Self

import psycopg

from support import ROOT
from support.ports import free_port
from support.waiting import eventually

FOLDER: Final = ROOT / "examples" / "receivers"

_PYTHON: Final = (sys.executable, "-m")
_GUNICORN: Final = (
    *_PYTHON, "gunicorn", "--threads=8", "--access-logfile=-", "--no-control-socket",
)  # fmt: skip
COMMANDS: Final[Mapping[str, Sequence[str]]] = MappingProxyType(
    {
        "flask": (*_GUNICORN, "flask_receiver:app", "--bind=127.0.0.1:{port}"),
        "fastapi": (*_PYTHON, "uvicorn", "fastapi_receiver:app", "--port={port}"),
        "django": (*_GUNICORN, "django_receiver:app", "--bind=127.0.0.1:{port}"),
        "node": ("node", "node_receiver.js", "{port}"),
    }
)


class ExampleReceiver:
    """An example receiver with its own database. Fill ``secrets`` before calling ``start``."""

    def __init__(
        self, name: str, database_url: str, log: Path, *, folder: Path = FOLDER, **environ: str
    ) -> None:
        self._folder = folder
        self.secrets: list[str] = []
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}/webhooks"
        self.log = log
        self._command = [word.format(port=self._port) for word in COMMANDS[name]]
        self.database_url = database_url
        self._environ = {"PATH": os.environ["PATH"], "DATABASE_URL": database_url, **environ}
        if name == "node":
            self._environ |= node_environ()
        self._process: subprocess.Popen[bytes] | None = None
        tables = subprocess.run(
            [sys.executable, folder / "tables.py"], check=True, capture_output=True
        ).stdout
        with psycopg.connect(database_url) as conn:
            conn.execute(tables)

    def start(self) -> None:
        """Start the server in a new process group and wait until it listens."""
        with self.log.open("ab") as output:
            self._process = subprocess.Popen(
                self._command,
                cwd=self._folder,
                env=self._environ | {"WEBHOOK_SECRETS": " ".join(self.secrets)},
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        eventually(self._listens)

    def kill(self) -> None:
        """Kill all of its processes, as a machine failure would."""
        if self._process is not None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process = None

    def _listens(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self.log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.kill()
        if kind is not None and self.log.exists():
            sys.stderr.write(self.log.read_text()[-4000:])


# Node, for the JavaScript in the documents and examples

_PACKAGES: Final = Path(sys.prefix) / "node"


def node_environ() -> Mapping[str, str]:
    """Return an environment in which ``node`` finds its packages, installed on first use."""
    _PACKAGES.mkdir(exist_ok=True)
    with (_PACKAGES / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (_PACKAGES / "node_modules" / ".package-lock.json").exists():  # npm writes it last
            fetch = ["/bin/sh", str(ROOT / "scripts" / "node.sh"), str(_PACKAGES)]
            subprocess.run(fetch, check=True)
    own = Path(sys.prefix) / "bin"  # has Node if the system does not
    return {
        "PATH": f"{os.environ['PATH']}{os.pathsep}{own}",
        "NODE_PATH": str(_PACKAGES / "node_modules"),
    }
