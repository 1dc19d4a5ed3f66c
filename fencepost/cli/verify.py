"""``fencepost verify``: check the stored data against the invariants."""

from __future__ import annotations

import threading
from datetime import datetime, timedelta
from typing import Final

import click

from fencepost.cli.root import FAILED, Command
from fencepost.cli.session import connected
from fencepost.cli.terminal import cell, json_option, print_json, progress
from fencepost.deliveries.filters import moment
from fencepost.errors import InvalidInputError
from fencepost.shapes import convert
from fencepost.store.lists import read_clock
from fencepost.store.schema import check_revision
from fencepost.store.verify import RULES, Verified, verify
from fencepost.text import format_moment

_SAMPLE: Final = 200_000  # larger tables are sampled, so a run takes seconds
_PRINTED: Final = 10  # violations printed per rule; --json has more
_REST: Final = 0.5  # pause after each statement, as a fraction of its duration


@click.command(
    "verify",
    cls=Command,
    examples=("fencepost verify", "fencepost verify --since -2h", "fencepost verify --all --json"),
)
@click.option(
    "--since",
    metavar="TIME",
    help="Check only rows created or changed since TIME: 2026-11-30T16:00Z, -15m or -7d.",
)
@click.option(
    "--all",
    "wants_all",
    is_flag=True,
    help=f"Check every delivery and event instead of a sample of about {_SAMPLE:,}.",
)
@json_option
@click.pass_context
def verify_command(
    ctx: click.Context, *, since: str | None, wants_all: bool, as_json: bool
) -> None:
    """Check that nothing was lost or written by a stale worker.

    Checks deliveries, trails and events against the invariants. It only reads, in small throttled
    batches, so it is safe to run in production. Large databases are sampled by default.

    Exits with 1 if an invariant is violated.
    """
    if since is not None and wants_all:
        raise click.UsageError("--since and --all exclude each other", ctx)
    try:
        bound = moment("since", since)
    except InvalidInputError as error:
        raise click.BadParameter(str(error), param_hint="--since") from error
    pause = threading.Event()
    with connected() as db:
        check_revision(db.conn)
        start = read_clock(db.conn) - bound if isinstance(bound, timedelta) else bound
        result = verify(
            db.conn,
            since=start,
            most=None if wants_all else _SAMPLE,
            watch=lambda what, total: progress(f"Checking {what}", total),
            rest=lambda took: pause.wait(_REST * took),
        )
    if as_json:
        print_json(_as_json(result, start))
    else:
        _print(result)
        click.echo(_coverage(result, start))
    if result.broken:
        ctx.exit(FAILED)


def _print(result: Verified) -> None:
    width = max(map(len, RULES))
    for rule in RULES.values():
        broken = result.broken[rule.name]
        click.echo(f"{'broken' if broken else 'ok':<6}  {rule.name:<{width}}  {rule.says}")
        for row in result.rows.get(rule.name, ())[:_PRINTED]:
            click.echo(" " * 8 + "  ".join(f"{name} {cell(value)}" for name, value in row.items()))
        if broken > _PRINTED:
            click.echo(" " * 8 + f"and {broken - _PRINTED:,} more")


def _coverage(result: Verified, since: datetime | None) -> str:
    counts = " and ".join(f"{result.judged[what]:,} {what}" for what in result.there)
    if since is not None:
        return f"Checked {counts} created or changed since {format_moment(since)}."
    if result.coverage == "all":
        return f"Checked all {counts}."
    totals = " and ".join(f"{count:,}" for count in result.there.values())
    return f"Checked a sample of {counts}, out of about {totals}; --all checks everything."


def _as_json(result: Verified, since: datetime | None) -> dict[str, object]:
    return {
        "coverage": result.coverage,
        "since": convert.moment(since),
        "judged": {what: result.judged[what] for what in result.there},
        "rules": [
            {
                "rule": rule.name,
                "says": rule.says,
                "broken": result.broken[rule.name],
                "rows": result.rows.get(rule.name, []),
            }
            for rule in RULES.values()
        ],
    }
