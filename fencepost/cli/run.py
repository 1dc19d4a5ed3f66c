"""``fencepost worker`` and ``dashboard``, and the systemd ``units`` that run them."""

import json
import os
from pathlib import Path

import click

from fencepost.cli.root import CommandWithExamples
from fencepost.local.processes import argv_to_run_module
from fencepost.local.services import env_vars_for_metrics_port, shutdown_timeout_seconds
from fencepost.local.units import write_units
from fencepost.settings import Settings


@click.command(
    "worker",
    cls=CommandWithExamples,
    examples=("fencepost worker", "fencepost worker --processes 2 --name eu-west"),
)
@click.option(
    "--processes",
    type=click.IntRange(1, 64),
    default=1,
    help="Number of worker processes. With more than one, crashed workers are restarted.",
)
@click.option(
    "--transport",
    type=click.Choice(["native", "requests"]),
    help="HTTP client. Default: FENCEPOST_TRANSPORT.",
)
@click.option("--name", help="Prefix for worker ids. Default: the node name.")
def worker_command(processes: int, transport: str | None, name: str | None) -> None:
    """Run workers that send deliveries.

    On SIGTERM or Ctrl-C, workers finish the requests in flight and release their other leases. A
    second Ctrl-C exits immediately; other workers take over when the leases expire.

    Multiple processes serve metrics on consecutive ports, starting at FENCEPOST_WORKER_BIND.
    """
    environ = dict(os.environ)
    if transport is not None:
        environ["FENCEPOST_TRANSPORT"] = transport
    settings = Settings.load(environ, require=("keys", "endpoint_keys"), program="worker")
    if not settings.environment:
        from fencepost.operations.environment_names import require_name  # noqa: PLC0415 - large

        require_name(settings)
    name_arguments = [] if name is None else ["--name", name]
    argv = argv_to_run_module("fencepost.worker", *name_arguments)
    if processes > 1:
        plan = {
            "argv": argv,
            "overrides": [env_vars_for_metrics_port(settings, index) for index in range(processes)],
            "patience": shutdown_timeout_seconds(settings),
            "log_format": settings.log_format,
        }
        argv = argv_to_run_module("fencepost.local.workers", json.dumps(plan))
    os.execve(argv[0], argv, environ)  # noqa: S606 - deliberately without a shell


@click.command(
    "dashboard",
    cls=CommandWithExamples,
    examples=("fencepost dashboard", "FENCEPOST_BIND=0.0.0.0:8080 fencepost dashboard"),
)
def dashboard_command() -> None:
    """Run the dashboard and the HTTP API.

    Listens on FENCEPOST_BIND. On SIGTERM, open requests finish and live pages reconnect.
    Set FENCEPOST_DASHBOARD_PROCESSES to use more than one core.
    """
    argv = argv_to_run_module("fencepost.dashboard")
    os.execv(argv[0], argv)  # noqa: S606 - deliberately without a shell


@click.command(
    "units",
    cls=CommandWithExamples,
    examples=("fencepost units && systemd-sysusers && systemctl daemon-reload",),
)
@click.option(
    "--root",
    type=click.Path(file_okay=False, path_type=Path),
    default="/",
    help="Install under this directory, for building a package or an image.",
)
def units_command(root: Path) -> None:
    """Install the systemd units for the worker, dashboard and migration.

    The units run this installation as the user fencepost, which systemd-sysusers creates.
    Overwrites the units of an earlier release and prints each path.
    """
    for path in write_units(root):
        click.echo(path)
