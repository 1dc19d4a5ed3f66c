"""``fencepost verify``."""

from __future__ import annotations

import threading
from datetime import datetime, timedelta
from typing import Final

import click

from fencepost import objects
from fencepost.cli.root import FAILED, Command
from fencepost.cli.session import connected
from fencepost.cli.terminal import cell, json_option, print_json, progress
from fencepost.deliveries.filters import moment
from fencepost.errors import InvalidInputError
from fencepost.store.lists import read_clock
from fencepost.store.schema import check_revision
from fencepost.store.verify import RULES, Verified, verify
from fencepost.text import format_moment

_SAMPLE: Final = 200_000
"""Of more deliveries, or events, about so many are judged: within seconds, not minutes."""

_PRINTED: Final = 10
"""Offending rows of a rule; ``--json`` has more of them."""

_REST: Final = 0.5
"""After each statement, of the time that it took: what is live has its turn."""


@click.command(
    "verify",
    cls=Command,
    examples=("fencepost verify", "fencepost verify --since -2h", "fencepost verify --all --json"),
)
@click.option(
    "--since",
    metavar="T",
    help="Only what was made or has moved since T: 2026-11-30T16:00Z, or -15m, -24h, -7d.",
)
@click.option(
    "--all",
    "wants_all",
    is_flag=True,
    help=f"Every delivery and event, also when there are more than {_SAMPLE:,} of them.",
)
@json_option
@click.pass_context
def verify_command(
    ctx: click.Context, *, since: str | None, wants_all: bool, as_json: bool
) -> None:
    """Check that nothing was lost, and nothing written by a stale worker.

    Compares deliveries, their trails and their events by rules that hold whatever happened. It
    changes nothing and can run beside workers: it reads a little at a time, and rests in between.
    Of very many it judges a sample, and says so. Exit status 1 when a rule does not hold.
    """
    if since is not None and wants_all:
        raise click.UsageError("--since and --all exclude each other", ctx)
    try:
        bound = moment("since", since)
    except InvalidInputError as error:
        raise click.BadParameter(str(error), param_hint="--since") from error
    pause = threading.Event()
    with connected() as at:
        check_revision(at.conn)
        start = read_clock(at.conn) - bound if isinstance(bound, timedelta) else bound
        found = verify(
            at.conn,
            since=start,
            most=None if wants_all else _SAMPLE,
            watch=lambda what, total: progress(f"Judging {what}", total),
            rest=lambda took: pause.wait(_REST * took),
        )
    if as_json:
        print_json(_as_json(found, start))
    else:
        _print(found)
        click.echo(_coverage(found, start))
    if found.broken:
        ctx.exit(FAILED)


def _print(found: Verified) -> None:
    width = max(map(len, RULES))
    for rule in RULES.values():
        broken = found.broken[rule.name]
        click.echo(f"{'broken' if broken else 'ok':<6}  {rule.name:<{width}}  {rule.says}")
        for row in found.rows.get(rule.name, ())[:_PRINTED]:
            click.echo(" " * 8 + "  ".join(f"{name} {cell(value)}" for name, value in row.items()))
        if broken > _PRINTED:
            click.echo(" " * 8 + f"and {broken - _PRINTED:,} more")


def _coverage(found: Verified, since: datetime | None) -> str:
    counts = " and ".join(f"{found.judged[what]:,} {what}" for what in found.there)
    if since is not None:
        return f"Judged {counts} that were made or have moved since {format_moment(since)}."
    if found.coverage == "all":
        return f"Judged all {counts}."
    there = " and ".join(f"{count:,}" for count in found.there.values())
    return f"Judged a sample of {counts}, out of about {there}; --all judges each."


def _as_json(found: Verified, since: datetime | None) -> dict[str, object]:
    return {
        "coverage": found.coverage,
        "since": objects.moment(since),
        "judged": {what: found.judged[what] for what in found.there},
        "rules": [
            {
                "rule": rule.name,
                "says": rule.says,
                "broken": found.broken[rule.name],
                "rows": found.rows.get(rule.name, []),
            }
            for rule in RULES.values()
        ],
    }
