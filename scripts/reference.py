"""What the reference has of the running programs: their commands and their metrics."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import click
from flask import g
from prometheus_client import Counter, Gauge
from prometheus_client.core import Metric

from fencepost.cli.migrate import prepare
from fencepost.cli.root import cli
from fencepost.dashboard import create_app
from fencepost.dashboard.database import connection
from fencepost.dashboard.models import db
from fencepost.dashboard.views.health import Numbers
from fencepost.local.postgres import database
from fencepost.settings import Settings
from fencepost.store.lists import read_clock
from fencepost.worker import metrics as of_worker

_WIDTH: Final = 100


def commands() -> str:
    """Write what ``--help`` says of every command."""
    root = click.Context(cli, info_name="fencepost", terminal_width=_WIDTH, **cli.context_settings)
    return "\n\n".join(_help(cli, root))


def _help(command: click.Command, context: click.Context) -> Iterator[str]:
    yield f"## {context.command_path}\n\n```text\n{command.get_help(context)}\n```"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            found = command.get_command(context, name)
            if found is not None:
                yield from _help(found, click.Context(found, context, name))


def metrics() -> str:
    """List what both programs tell Prometheus: the dashboard's of a database that was just made."""
    with TemporaryDirectory(prefix="fencepost-") as home:
        chosen = Settings.load({"FENCEPOST_HOME": str(Path(home) / "home")})
        with database(chosen) as settings:
            prepare(settings)
            with create_app(settings).test_request_context():
                g.now = read_clock(connection())
                of_dashboard = list(Numbers().collect())
                db.session.remove()
                db.engine.dispose()
    lines = ["| | | | |", "|---|---|---|---|"]
    lines += [_line("dashboard", metric) for metric in of_dashboard]
    lines += [
        _line("worker", metric)
        for each in vars(of_worker).values()
        if isinstance(each, Counter | Gauge)
        for metric in each.collect()
    ]
    return "\n".join(lines)


def _line(program: str, metric: Metric) -> str:
    total = "_total" if metric.type == "counter" else ""
    labels = ", ".join(getattr(metric, "_labelnames", ()))
    name = f"{metric.name}{total}{{{labels}}}" if labels else f"{metric.name}{total}"
    return f"| `{name}` | {metric.type} | {program} | {metric.documentation} |"
