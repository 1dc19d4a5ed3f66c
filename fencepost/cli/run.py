"""Fencepost as a whole on this machine: database, dashboard and one worker, until a signal."""

from __future__ import annotations

import http.client
import logging
import os
import shlex
import shutil
import socket
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import click
from psycopg import Connection

from fencepost import logs
from fencepost.accounts import hash_nothing
from fencepost.cli.migrate import prepare
from fencepost.cli.root import Command
from fencepost.cli.session import actor, open_connection
from fencepost.cli.terminal import say
from fencepost.deliveries.explanation import format_duration
from fencepost.errors import ConflictError, FencepostError, NotFoundError, SettingsError
from fencepost.local.postgres import database
from fencepost.local.processes import Program, StopSignal, Supervisor, describe_exit, module_argv
from fencepost.resources import resource
from fencepost.settings import Settings
from fencepost.store.health import read_workers
from fencepost.store.logins import LINK_LIFE
from fencepost.store.people import (
    add_user,
    create_token,
    find_user,
    list_tokens,
    make_link,
    revoke_token,
)

DRAIN_MARGIN: Final = 30.0
"""Seconds that programs have beyond the deadline of the last request, before they are killed."""

_PATIENCE: Final = 60.0
"""Seconds until dashboard and worker must be ready."""

_LOOK_EVERY: Final = 0.1


class StartError(FencepostError):
    """A program did not become ready; everything was stopped again."""


@dataclass(frozen=True, slots=True)
class Running:
    """What is running, and how to be asked to stop it."""

    settings: Settings
    supervisor: Supervisor
    stop: StopSignal
    logs: Path | None
    drain: Callable[[], None]
    """Ends the programs and waits until they have; the database stays. Harmless when repeated."""

    @property
    def url(self) -> str:
        """Where the dashboard answers, for a browser on this machine."""
        return base_url(self.settings)


def base_url(settings: Settings) -> str:
    """Give the dashboard's address; one that listens everywhere is reached by loopback."""
    bind = settings.bind
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(bind.host, bind.host)  # noqa: S104 - compared
    return f"http://[{host}]:{bind.port}" if ":" in host else f"http://{host}:{bind.port}"


def pasteable(command: str, environ: Mapping[str, str]) -> str:
    """Return a command line that works in another shell opened in the same folder.

    Args:
        command: what follows ``fencepost``.
        environ: of this process; a home that was chosen for it alone is repeated.
    """
    program = sys.argv[0]
    if Path(program).name != "fencepost":
        program = f"{shlex.quote(sys.executable)} -m fencepost"
    elif shutil.which("fencepost") == shutil.which(program):
        program = "fencepost"
    home = environ.get("FENCEPOST_HOME")
    return f"{f'FENCEPOST_HOME={shlex.quote(home)} ' if home else ''}{program} {command}"


@contextmanager
def running(environ: Mapping[str, str], *, logs: Path | None = None) -> Iterator[Running | None]:
    """Run database, dashboard and a worker for as long as the block takes; leave nothing behind.

    Args:
        environ: of the programs, settings included.
        logs: a folder for what they write; None: to our own output.

    Yields:
        What is running; None when a signal came before it was ready.

    Raises:
        SettingsError: the settings are at fault.
        ConflictError: the dashboard's address is taken.
        StartError: a program ended instead of becoming ready.
    """
    chosen = Settings.load(environ, require=("keys", "endpoint_keys", "secret_key"))
    _check_free(chosen)
    with StopSignal() as stop, database(chosen) as settings:
        prepare(settings)
        if logs is not None:
            logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        programs = [
            Program(
                name,
                module_argv(f"fencepost.{name}"),
                environ,
                None if logs is None else logs / f"{name}.log",
            )
            for name in ("dashboard", "worker")
        ]
        supervisor = Supervisor(programs, say=say)
        with ExitStack() as started:
            started.callback(_drain, supervisor, stop, settings)
            at = Running(settings, supervisor, stop, logs, started.close)
            yield at if _start(at) else None


def _drain(supervisor: Supervisor, stop: StopSignal, settings: Settings) -> None:
    say("Stopping; what is in flight may end. Again to leave at once.")
    patience = settings.deadline_seconds + DRAIN_MARGIN
    supervisor.stop(patience, is_urgent=lambda: stop.is_urgent)


def keep(at: Running, *, every: Callable[[], None] = lambda: None, pause: float = 0.25) -> None:
    """Restart what dies, until a signal.

    Args:
        at: what is running.
        every: called again and again in between.
        pause: seconds between two calls.
    """
    while not at.stop.wait(pause):
        at.supervisor.mend()
        every()


def _check_free(settings: Settings) -> None:
    """Find a taken address before anything is started; a later one is the dashboard's to tell."""
    bind = settings.bind
    family = socket.AF_INET6 if ":" in bind.host else socket.AF_INET
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((bind.host, bind.port))
        except OSError as error:
            raise ConflictError(
                f"{bind} cannot be listened on ({error.strerror}); choose another address with"
                " FENCEPOST_BIND=127.0.0.1:8081"
            ) from error


def _start(at: Running) -> bool:
    """Wait for the dashboard's answer and the new worker's first sign; False: a signal came."""
    waited = 0.0
    with open_connection(at.settings, "dashboard") as conn:
        before = {worker.worker_id for worker in read_workers(conn)}
        at.supervisor.start()
        while not (_answers(at.settings) and _is_working(conn, before)):
            for name, status in at.supervisor.dead:
                why = (
                    "its output above says why" if at.logs is None else f"see {at.logs}/{name}.log"
                )
                raise StartError(f"{name} {describe_exit(status)}; {why}")
            if waited >= _PATIENCE:
                raise StartError(f"dashboard and worker are not ready after {_PATIENCE:g} s")
            waited += _LOOK_EVERY
            if at.stop.wait(_LOOK_EVERY):
                return False
    return True


def _is_working(conn: Connection[Any], before: set[str]) -> bool:
    return any(worker.worker_id not in before for worker in read_workers(conn))


def _answers(settings: Settings) -> bool:
    """Ask the dashboard whether it is ready to serve."""
    host = base_url(settings).removeprefix("http://")
    connection = http.client.HTTPConnection(host, timeout=5)
    with suppress(OSError, http.client.HTTPException):
        connection.request("GET", "/readyz")
        return connection.getresponse().status == http.client.OK
    return False


# ``fencepost up``.


@click.command(
    "up",
    cls=Command,
    examples=(
        "fencepost up",
        "FENCEPOST_HOME=/srv/fencepost FENCEPOST_BIND=[::1]:9000 fencepost up",
    ),
)
def up_command() -> None:
    """Run everything on this machine: database, dashboard and one worker.

    The database is an embedded PostgreSQL in FENCEPOST_HOME, unless FENCEPOST_DATABASE_URL names
    another; its schema is brought up to date first. Prints the dashboard's address, a link for
    one login as admin and an API token. What dies is started again; Ctrl-C or SIGTERM stops
    everything. Other commands work meanwhile in any shell with the same settings.
    """
    with running(os.environ) as at:
        if at is None:
            return
        print_access(at, token_name="up")  # noqa: S106 - its name, not its text
        click.echo("Ctrl-C stops everything.")
        keep(at)


# ``fencepost worker``.


@click.command(
    "worker",
    cls=Command,
    examples=(
        "fencepost worker",
        "fencepost worker --processes 2 --name eu-west",
    ),
)
@click.option(
    "--processes",
    type=click.IntRange(1, 64),
    default=1,
    show_default=True,
    help="Workers to run, each a process; one that dies is started again.",
)
@click.option(
    "--transport",
    type=click.Choice(["requests", "curl"]),
    help="What sends the requests; otherwise FENCEPOST_TRANSPORT.",
)
@click.option("--name", help="In front of the random suffix of worker ids; otherwise the node's.")
def worker_command(processes: int, transport: str | None, name: str | None) -> None:
    """Run workers: they claim deliveries, send them and record what happened.

    The first SIGTERM or Ctrl-C lets what is in flight end and gives the rest back, the second
    leaves at once: leases run out then, and another worker takes over. With several processes,
    the n-th serves FENCEPOST_WORKER_BIND at that port plus n - 1.
    """
    environ = dict(os.environ)
    if transport is not None:
        environ["FENCEPOST_TRANSPORT"] = transport
    settings = Settings.load(environ, require=("keys", "endpoint_keys"))
    argv = module_argv("fencepost.worker", *(() if name is None else ("--name", name)))
    if processes == 1:
        os.execve(argv[0], argv, environ)  # noqa: S606 - no shell is the point
    programs = [
        Program(f"worker {place + 1}", argv, _numbered(environ, settings, place))
        for place in range(processes)
    ]
    logs.set_format(settings.log_format)
    supervisor = Supervisor(programs, say=logging.getLogger(__name__).warning)
    with StopSignal() as stop:
        try:
            supervisor.start()
            while not stop.wait(0.2):
                supervisor.mend()
        finally:
            patience = settings.deadline_seconds + DRAIN_MARGIN
            supervisor.stop(patience, is_urgent=lambda: stop.is_urgent)


def _numbered(environ: Mapping[str, str], settings: Settings, place: int) -> dict[str, str]:
    """Give each process an address of its own for its metrics."""
    bind = settings.worker_bind
    if bind is None or bind.port == 0:
        return dict(environ)
    return {**environ, "FENCEPOST_WORKER_BIND": str(replace(bind, port=bind.port + place))}


# ``fencepost dashboard``.


@click.command(
    "dashboard",
    cls=Command,
    examples=("fencepost dashboard", "FENCEPOST_BIND=0.0.0.0:8080 fencepost dashboard"),
)
def dashboard_command() -> None:
    """Run the dashboard and the HTTP API, on FENCEPOST_BIND.

    SIGTERM ends it in order: open requests are answered, live pages told to reconnect.
    """
    argv = module_argv("fencepost.dashboard")
    os.execv(argv[0], argv)  # noqa: S606 - no shell is the point


# The way in that ``up`` and ``demo`` print: an admin, a link for one login, a token.

ADMIN: Final = "admin"
_LIFE_OF_TOKEN: Final = timedelta(days=1)


def print_access(at: Running, *, token_name: str) -> str:
    """Print where the dashboard is and how to get in; give the API token.

    The token of an earlier run ends: it was printed to a terminal that is gone.

    Args:
        at: what is running.
        token_name: what the token is called.
    """
    who = actor()
    with open_connection(at.settings, "dashboard") as conn, conn.transaction():
        try:
            admin = find_user(conn, ADMIN)
        except NotFoundError:
            admin = add_user(conn, ADMIN, password_hash=hash_nothing(), role="admin", actor=who)
        link = make_link(conn, admin.id, actor=who, life=LINK_LIFE)
        for old in list_tokens(conn):
            if old.name == token_name and old.revoked_at is None:
                revoke_token(conn, old.id, actor=who)
        _, token = create_token(conn, token_name, role="admin", life=_LIFE_OF_TOKEN, actor=who)
    life = format_duration(LINK_LIFE.total_seconds() * 1000)
    click.echo(f"Dashboard  {at.url}")
    click.echo(f"Log in     {at.url}/login/{link}  (once, within {life})")
    click.echo(f"API token  {token}  (for a day)")
    return token


# ``fencepost units``.


@click.command(
    "units",
    cls=Command,
    examples=("fencepost units && systemd-sysusers && systemctl daemon-reload",),
)
@click.option(
    "--root",
    type=click.Path(file_okay=False, path_type=Path),
    default="/",
    help="Write below this folder, for a package or an image.",
)
def units_command(root: Path) -> None:
    """Write the systemd units of worker, dashboard and migration.

    They run this installation of Fencepost as the user fencepost, whom systemd-sysusers creates.
    Prints what it writes, and replaces what an earlier release wrote.
    """
    program = Path(sysconfig.get_path("scripts")) / "fencepost"
    for unit in sorted(resource("deploy/systemd").iterdir()):
        place = (
            "etc/sysusers.d/fencepost.conf"
            if unit.suffix == ".sysusers"
            else f"etc/systemd/system/{unit.name}"
        )
        text = unit.read_text(encoding="utf-8").replace(
            "/opt/fencepost/bin/fencepost", str(program)
        )
        try:
            (root / place).parent.mkdir(parents=True, exist_ok=True)
            (root / place).write_text(text, encoding="utf-8")
        except OSError as error:
            raise SettingsError(f"cannot write {root / place}: {error.strerror}") from None
        click.echo(root / place)
