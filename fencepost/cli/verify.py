"""``fencepost verify``: check the stored data against the invariants."""

from collections.abc import Mapping
from datetime import datetime
from typing import Final

import click

from fencepost.cli.root import EXIT_CODE_FAILURE, CommandWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import format_one_line_value, json_option, print_json, show_progress
from fencepost.deliveries.filters import parse_time_bound
from fencepost.errors import InvalidInputError
from fencepost.operations.verify import verify_installation
from fencepost.shapes import convert
from fencepost.store.history.verify import VerificationResult
from fencepost.text import format_timestamp

_DEFAULT_ROWS_TO_SAMPLE: Final = 200_000  # larger tables are sampled, so a run takes seconds
_MAX_VIOLATIONS_PRINTED: Final = 10  # violating rows printed per rule; --json prints more


@click.command(
    "verify",
    cls=CommandWithExamples,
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
    help="Check every delivery and event instead of a sample"
    f" of about {_DEFAULT_ROWS_TO_SAMPLE:,}.",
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
        bound = parse_time_bound("since", since)
    except InvalidInputError as error:
        raise click.BadParameter(str(error), param_hint="--since") from error
    sample = None if wants_all else _DEFAULT_ROWS_TO_SAMPLE
    with open_session() as db:
        found = verify_installation(db, since=bound, maximum=sample, watch=show_progress)
    if as_json:
        print_json(_verification_as_json(found.result, found.rules, found.since))
    else:
        _print_rule_results(found.result, found.rules)
        click.echo(_describe_rows_checked(found.result, found.since))
    if found.result.broken:
        ctx.exit(EXIT_CODE_FAILURE)


def _print_rule_results(result: VerificationResult, rules: Mapping[str, str]) -> None:
    width = max(map(len, rules))
    for rule, description in rules.items():
        broken = result.broken[rule]
        status = "broken" if broken else "ok"
        click.echo(f"{status:<6}  {rule:<{width}}  {description}")
        for row in result.rows.get(rule, ())[:_MAX_VIOLATIONS_PRINTED]:
            click.echo(
                " " * 8
                + "  ".join(f"{name} {format_one_line_value(value)}" for name, value in row.items())
            )
        if broken > _MAX_VIOLATIONS_PRINTED:
            click.echo(" " * 8 + f"and {broken - _MAX_VIOLATIONS_PRINTED:,} more")


def _describe_rows_checked(result: VerificationResult, since: datetime | None) -> str:
    counts = " and ".join(f"{result.judged[what]:,} {what}" for what in result.there)
    if since is not None:
        return f"Checked {counts} created or changed since {format_timestamp(since)}."
    if result.coverage == "all":
        return f"Checked all {counts}."
    totals = " and ".join(f"{count:,}" for count in result.there.values())
    return f"Checked a sample of {counts}, out of about {totals}; --all checks everything."


def _verification_as_json(
    result: VerificationResult, rules: Mapping[str, str], since: datetime | None
) -> dict[str, object]:
    return {
        "coverage": result.coverage,
        "since": convert.format_rfc3339(since),
        "judged": {what: result.judged[what] for what in result.there},
        "rules": [
            {
                "rule": rule,
                "says": says,
                "broken": result.broken[rule],
                "rows": result.rows.get(rule, []),
            }
            for rule, says in rules.items()
        ],
    }
