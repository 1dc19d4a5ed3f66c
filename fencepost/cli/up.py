"""``fencepost up``: the database, the dashboard and a worker together."""

import os
import shlex
import shutil
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

import click
from psycopg import Connection

from fencepost.cli.migrate import set_up_first_access
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import Session
from fencepost.cli.terminal import print_to_stderr
from fencepost.errors import FencepostError
from fencepost.local import practice
from fencepost.local.home import prepare_home
from fencepost.local.postgres import EmbeddedServer, ensure_database_running
from fencepost.local.processes import (
    ProcessSpec,
    StopSignalListener,
    Supervisor,
    argv_to_run_module,
    describe_exit,
)
from fencepost.local.services import (
    RunningServices,
    check_address_free,
    is_dashboard_ready,
    keep_services_running,
    shutdown_timeout_seconds,
)
from fencepost.operations.connections import open_cli_connection
from fencepost.operations.first_access import (
    ADMIN_USERNAME,
    issue_printed_access,
    revoke_printed_token,
)
from fencepost.operations.migrations import migrate_and_store_settings
from fencepost.settings import Settings
from fencepost.store.access.logins import LOGIN_LINK_LIFETIME
from fencepost.store.sending.workers import list_running_workers
from fencepost.text import format_duration

_SERVICE_START_TIMEOUT_SECONDS: Final = 60.0
_READY_POLL_INTERVAL_SECONDS: Final = 0.1


class ServiceStartError(FencepostError):
    """The dashboard or the worker failed to start, so all services were stopped."""


@click.command(
    "up",
    cls=CommandWithExamples,
    examples=(
        "fencepost up",
        "FENCEPOST_HOME=/srv/fencepost FENCEPOST_BIND=[::1]:9000 fencepost up",
    ),
)
@click.option(
    "--show-logs/--no-show-logs",
    default=None,
    help="Print the dashboard's and the worker's logs, or write them to FENCEPOST_HOME/logs."
    " Default: files in a terminal that is not a server's, printed otherwise.",
)
def up_command(*, show_logs: bool | None) -> None:
    """Run the database, the dashboard and a worker together.

    Uses an embedded PostgreSQL in FENCEPOST_HOME unless FENCEPOST_DATABASE_URL is set, and migrates
    it first. Prints the dashboard's URL, a one-time admin login link, an API token and the
    embedded database's URL. The dashboard offers a practice receiver, which runs on loopback.

    On a server it makes no link or token, and runs no practice receiver. It is on a server with
    FENCEPOST_PLATFORM, or a FENCEPOST_ENVIRONMENT other than dev, development, local and test.

    Crashed processes are restarted; Ctrl-C or SIGTERM stops everything. You can run other commands
    from any shell with the same settings.
    """
    settings = Settings.load(os.environ)
    if show_logs is None:
        # Without a terminal, print the logs, so that a script or service manager can collect them.
        show_logs = settings.is_server or not sys.stderr.isatty()
    logs = None if show_logs else settings.home / "logs"
    check_address_free(settings)
    with (
        _run_practice_receiver(settings) as environ,
        start_and_stop_services(environ, logs=logs) as services,
    ):
        if services is None:
            return
        if settings.is_server:
            _print_how_to_log_in(services)
        else:
            issue_and_print_credentials(services, token_name="up")  # noqa: S106 - a name
        if logs is not None:
            click.echo(f"Logs       {logs}  (--show-logs prints them here)")
        click.echo("Ctrl-C stops everything.\n")
        keep_services_running(services)


@contextmanager
def _run_practice_receiver(settings: Settings) -> Iterator[Mapping[str, str]]:
    """Run the practice receiver, and yield the environment that lets workers reach it."""
    name = "FENCEPOST_PRACTICE_PORT"
    is_off = (name in os.environ or settings.is_server) and not settings.practice_port
    if is_off or settings.outgoing_proxy:  # a proxy cannot reach a receiver on our loopback
        yield os.environ
        return
    with practice.run_receiver(settings.home, settings.practice_port) as port:
        yield {**os.environ, name: str(port)}


@contextmanager
def start_and_stop_services(
    environ: Mapping[str, str],
    *,
    logs: Path | None = None,
    seed_database: Callable[[Settings], None] = lambda _: None,
) -> Iterator[RunningServices | None]:
    """Run the database, the dashboard and a worker for the duration of the block.

    Output goes to files in ``logs`` if given. ``seed_database`` runs while the dashboard and the
    worker are starting. Yields None if a signal interrupts the startup.
    """
    configured = Settings.load(environ, require=("keys", "endpoint_keys", "secret_key"))
    check_address_free(configured)
    with StopSignalListener() as stop, ensure_database_running(configured) as settings:
        migrate_and_store_settings(settings, say=print_to_stderr)
        set_up_first_access(settings)
        if logs is not None:
            prepare_home(settings.home)
            logs.mkdir(mode=0o700, parents=True, exist_ok=True)
        programs = [
            ProcessSpec(
                name,
                argv_to_run_module(f"fencepost.{name}"),
                environ,
                logs and logs / f"{name}.log",
            )
            for name in ("dashboard", "worker")
        ]
        supervisor = Supervisor(programs, say=print_to_stderr)
        with ExitStack() as started:
            started.callback(_stop_services_gracefully, supervisor, stop, settings)
            services = RunningServices(settings, supervisor, stop, logs, started.close)
            is_ready = _start_services(services, seed_database)
            yield services if is_ready else None


def _start_services(services: RunningServices, seed_database: Callable[[Settings], None]) -> bool:
    """Start the dashboard and worker and wait until they are ready. Return False on a signal."""
    waited = 0.0
    with open_cli_connection(services.settings, "dashboard") as conn:
        old_worker_ids = {worker.worker_id for worker in list_running_workers(conn)}
        services.supervisor.start_programs()
        seed_database(services.settings)
        while not (
            is_dashboard_ready(services.settings) and _has_new_worker_started(conn, old_worker_ids)
        ):
            for name, status in services.supervisor.exited_programs:
                log_hint = "see its output above"
                if services.logs is not None:
                    log = services.logs / f"{name}.log"
                    print_to_stderr(_read_log_tail(log))
                    log_hint = f"see {log}"
                raise ServiceStartError(f"{name} {describe_exit(status)}; {log_hint}")
            if waited >= _SERVICE_START_TIMEOUT_SECONDS:
                raise ServiceStartError(
                    f"dashboard and worker are not ready after {_SERVICE_START_TIMEOUT_SECONDS:g} s"
                )
            waited += _READY_POLL_INTERVAL_SECONDS
            if services.stop.wait(_READY_POLL_INTERVAL_SECONDS):
                return False
    return True


def _read_log_tail(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 4096))
        return "\n".join(file.read().decode(errors="replace").splitlines()[-5:])


def _has_new_worker_started(conn: Connection[Any], old_worker_ids: set[str]) -> bool:
    return any(worker.worker_id not in old_worker_ids for worker in list_running_workers(conn))


def _stop_services_gracefully(
    supervisor: Supervisor, stop: StopSignalListener, settings: Settings
) -> None:
    print_to_stderr(
        "Stopping; waiting for requests in flight. Press Ctrl-C again to exit immediately."
    )
    supervisor.stop(shutdown_timeout_seconds(settings), is_urgent=lambda: stop.was_signalled_twice)


def _print_how_to_log_in(services: RunningServices) -> None:
    """Print no secret, since a server's output is kept. Revoke the token of an earlier start."""
    with open_cli_connection(services.settings, "dashboard") as conn:
        revoke_printed_token(Session(conn, services.settings, "dashboard"), "up")
    click.echo(
        f"\nDashboard  {services.settings.dashboard_url or services.dashboard_browser_url}\n"
        "Log in     with a password; FENCEPOST_ADMIN_PASSWORD adds the first user,"
        " and `fencepost user link NAME` prints a link"
    )


def issue_and_print_credentials(services: RunningServices, *, token_name: str) -> None:
    """Print the dashboard's URL, a login link and an API token, revoking the last run's token."""
    database_line = ""
    if services.settings.is_embedded:
        with EmbeddedServer(services.settings.home, listens=True) as server:
            database_line = f"\nDatabase   {server.tcp_url()}"
    with open_cli_connection(services.settings, "dashboard") as conn:
        link, token = issue_printed_access(
            Session(conn, services.settings, "dashboard"), token_name
        )
    url = services.dashboard_browser_url
    life = format_duration(LOGIN_LINK_LIFETIME.total_seconds() * 1000)
    link_command = f"user link {ADMIN_USERNAME} --base-url {shlex.quote(url)}"
    # Print the credentials in one write, so that no log line appears between them.
    click.echo(
        f"\nDashboard  {url}\n"
        f"Log in     {url}/login/{link}  (once, within {life})\n"
        f"New link   {format_shell_command(link_command)}\n"
        f"API token  {token}  (for a day, or until the next start){database_line}"
    )


def format_shell_command(command: str) -> str:
    """Return ``fencepost <command>`` in a form that works in another shell in this directory."""
    program = sys.argv[0]
    if Path(program).name != "fencepost":
        program = f"{shlex.quote(sys.executable)} -m fencepost"
    elif shutil.which("fencepost") == shutil.which(program):
        program = "fencepost"
    home = os.environ.get("FENCEPOST_HOME")
    prefix = f"FENCEPOST_HOME={shlex.quote(home)} " if home else ""
    return f"{prefix}{program} {command}"
