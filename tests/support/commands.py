"""Helpers for running commands, in this process or in a shell."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, LiteralString, Protocol, Self

from click.testing import CliRunner, Result
from psycopg import Connection

from fencepost import __version__
from fencepost.cli.root import cli
from support.waiting import eventually


class Environ(Protocol):
    """Builds a program's environment. See the ``environ`` fixture."""

    def __call__(self, database_url: str | None = None, **settings: object) -> dict[str, str]: ...


@dataclass(frozen=True)
class Commands:
    """Runs ``fencepost`` commands against one database."""

    environ: Environ
    db_url: str | None

    def run(self, *args: object, status: int = 0, one_line: bool = True, **options: Any) -> Result:
        """Run a command that must exit with ``status``; an error must be one clear line."""
        result = self.run_quietly(*args, status=status, **options)
        if status and one_line:
            assert result.stderr.startswith("fencepost: "), result.stderr
            assert result.stderr.count("\n") == 1, result.stderr
        return result

    def run_quietly(
        self, *args: object, status: int = 0, stdin: str | bytes | None = None, **settings: object
    ) -> Result:
        """Run a command that may fail with an empty stderr. ``settings`` go in its environment."""
        env: dict[str, str | None] = {**self.environ(self.db_url, **settings)}
        result = CliRunner().invoke(cli, [str(arg) for arg in args], input=stdin, env=env)
        assert result.exit_code == status, (result.output, result.exception)
        return result

    def json(self, *args: object) -> Any:
        """Run a command with ``--json`` and parse what it printed."""
        return json.loads(self.run(*args, "--json").stdout)


# Findings of ``fencepost doctor``

WORKER: Final[LiteralString] = (
    "INSERT INTO webhook_workers"
    " (worker_id, node, version, transport, concurrency, beat_at, revision)"
    " SELECT %s, 'n', %s, 'requests', 64, fencepost_now() - make_interval(secs => %s), version_num"
    " FROM fencepost_schema_version"
)
"""Takes a worker's id, its version and the seconds since its last heartbeat."""


def make_healthy(conn: Connection[Any]) -> None:
    """Make a new database look as if a worker were running."""
    conn.execute(WORKER, ("w-1", __version__, 0))


def findings(fencepost: Commands, **settings: Any) -> list[str]:
    """Return the doctor's warnings and problems, except the one about fsync being off."""
    printed = fencepost.run_quietly("doctor", status=1, **settings).stdout
    return [
        line for line in printed.splitlines() if line[:3] != "ok " and "fsync is off" not in line
    ]


# Following a document in a terminal

PATIENCE = 600
"""Seconds for one block of commands: an installation may come from a slow mirror."""

_COLOURS = re.compile(r"\x1b\[[0-9;]*m")
_BLOCKS = re.compile(r'^```(\w*)(?: title="([^"]+)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)


def steps(document: str) -> Iterator[tuple[str, str]]:
    """Yield each block of commands with the output shown after it, or "" if there is none.

    A block with a title becomes a command that saves it under that name.
    """
    blocks = _BLOCKS.findall(document)
    for number, (language, title, commands) in enumerate(blocks):
        if title:
            yield f"cat > {title} <<'END_OF_FILE'\n{commands}END_OF_FILE", ""
        elif language == "sh":
            following, _, shown = blocks[number + 1] if number + 1 < len(blocks) else ("", "", "")
            yield commands, shown if following == "text" else ""


class Terminal:
    """A shell that starts in ``folder`` and logs there. A failing command fails the test."""

    def __init__(
        self, folder: Path, environ: Mapping[str, str], *, name: str, **login: Any
    ) -> None:
        self._log = folder / f"{name}.log"
        with self._log.open("wb") as output:
            self._shell = subprocess.Popen(
                ["/bin/sh", "-e"],
                cwd=folder,
                env=dict(environ),
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,
                **login,
            )
        self._typed = 0
        self.type_ahead("trap : INT")  # Ctrl-C stops the command, not the shell

    @property
    def output(self) -> str:
        """The output so far, without colours."""
        return _COLOURS.sub("", self._log.read_text())

    def type(self, commands: str) -> None:
        """Type lines, and wait until the prompt is back."""
        self._typed += 1
        prompt = f"prompt {self._typed}\n"
        self.type_ahead(f"{commands}\necho {prompt}")
        eventually(lambda: prompt in self.output or self._has_ended(), within=PATIENCE)
        assert prompt in self.output, f"{commands}\n{self.output[-2000:]}"

    def type_ahead(self, commands: str) -> None:
        """Type lines without waiting for the last one to finish."""
        assert self._shell.stdin is not None
        self._shell.stdin.write(f"{commands}\n".encode())
        self._shell.stdin.flush()

    def follow(self, commands: str, shown: str) -> None:
        """Type commands and wait for the expected output, repeating read-only ones if needed."""
        self.type(commands)
        is_look = commands.startswith(("fencepost delivery ", "fencepost source list"))

        def is_shown() -> bool:
            if self.shows(shown):
                return True
            if is_look:
                self.type(commands)
            return False

        eventually(is_shown)

    def shows(self, text: str) -> bool:
        """Return whether the output has these consecutive lines. "…" matches anything."""
        lines = (".*?".join(map(re.escape, line.split("…"))) for line in text.splitlines())
        return re.search(r".*\n".join(lines), self.output) is not None

    def end(self) -> int:
        """Press Ctrl-C, exit the shell and return the interrupted command's status."""
        assert self._shell.stdin is not None
        os.killpg(self._shell.pid, signal.SIGINT)
        self._shell.stdin.close()
        return self._shell.wait(120)

    def _has_ended(self) -> bool:
        return self._shell.poll() is not None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        with suppress(ProcessLookupError):  # background jobs may outlive the shell
            os.killpg(self._shell.pid, signal.SIGKILL)
        assert self._shell.stdin is not None
        self._shell.stdin.close()
        self._shell.wait()
        if kind is not None:
            sys.stderr.write(self.output[-4000:])
