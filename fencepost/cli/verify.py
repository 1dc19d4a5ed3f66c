"""``fencepost verify``: check the stored data against the invariants."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

import click
from psycopg import Connection

from fencepost.cli.root import EXIT_CODE_FAILURE, CommandWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import format_one_line_value, json_option, print_json, show_progress
from fencepost.deliveries.filters import parse_time_bound
from fencepost.errors import DatabaseUnavailableError, InvalidInputError, SchemaError
from fencepost.shapes import convert
from fencepost.store.connections import translate_database_errors
from fencepost.store.fleet import read_fleet
from fencepost.store.fleet.nodes import NodeConnections
from fencepost.store.fleet.verify import FLEET_INVARIANTS, verify_fleet
from fencepost.store.history.verify import (
    INVARIANT_RULES,
    RuleViolation,
    VerificationResult,
    verify_database,
)
from fencepost.store.lists import read_database_time
from fencepost.store.schema import check_schema_compatible
from fencepost.text import format_timestamp

_DEFAULT_ROWS_TO_SAMPLE: Final = 200_000  # larger tables are sampled, so a run takes seconds
_MAX_VIOLATIONS_PRINTED: Final = 10  # violating rows printed per rule; --json prints more
_PAUSE_TO_WORK_RATIO: Final = 0.5  # pause after each statement, as a fraction of its duration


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
@click.option("--node", metavar="NAME", help="In a fleet, check only this node.")
@json_option
@click.pass_context
def verify_command(
    ctx: click.Context, *, since: str | None, wants_all: bool, node: str | None, as_json: bool
) -> None:
    """Check that nothing was lost or written by a stale worker.

    Checks deliveries, trails and events against the invariants. It only reads, in small throttled
    batches, so it is safe to run in production. Large databases are sampled by default.

    In a fleet it checks every node, where tenants live, and the copies. For that it sets one mark
    on the owner.

    Exits with 1 if an invariant is violated, or a node is away.
    """
    if since is not None and wants_all:
        raise click.UsageError("--since and --all exclude each other", ctx)
    try:
        bound = parse_time_bound("since", since)
    except InvalidInputError as error:
        raise click.BadParameter(str(error), param_hint="--since") from error
    rules = {rule.name: rule.says for rule in INVARIANT_RULES.values()}
    with open_session() as db:
        check_schema_compatible(db.conn)
        start = read_database_time(db.conn) - bound if isinstance(bound, timedelta) else bound
        sample_size = None if wants_all else _DEFAULT_ROWS_TO_SAMPLE
        check = partial(_verify_node, since=start, maximum=sample_size)
        fleet = read_fleet(db.conn)
        nodes = []
        if node is not None:
            db.switch_to_node(fleet.get_node(node))
            result = VerificationResult("all", {})
            nodes = [node]
            result.add_node_result(node, check(db.conn, node))
        elif fleet:
            result, nodes = _verify_nodes(db.connect_to_all_nodes(), check)
            # Of FLEET_INVARIANTS, only "nodes" (every node answers) can be checked while the owner
            # is unreachable. The others compare each node with the owner.
            has_owner = fleet.owner.name in nodes
            rules |= FLEET_INVARIANTS if has_owner else {"nodes": FLEET_INVARIANTS["nodes"]}
        else:
            result = check(db.conn, None)
    if as_json:
        report = _verification_as_json(result, rules, start)
        if fleet:
            report["nodes"] = nodes
        print_json(report)
    else:
        _print_rule_results(result, rules)
        node_list = f" Nodes: {', '.join(nodes)}." if nodes else ""
        click.echo(_describe_rows_checked(result, start) + node_list)
    if result.broken:
        ctx.exit(EXIT_CODE_FAILURE)


def _verify_node(
    conn: Connection[Any], node: str | None, *, since: datetime | None, maximum: int | None
) -> VerificationResult:
    pause = threading.Event()
    where = f" on node {node}" if node else ""
    if node:
        check_schema_compatible(conn)
    return verify_database(
        conn,
        since=since,
        maximum=maximum,
        watch=lambda what, total: show_progress(f"Checking {what}{where}", total),
        rest=lambda took: pause.wait(_PAUSE_TO_WORK_RATIO * took),
    )


def _verify_nodes(
    connections: NodeConnections, check: Callable[[Connection[Any], str], VerificationResult]
) -> tuple[VerificationResult, list[str]]:
    """Return the fleet's result, and the nodes checked. An unchecked node counts as a violation."""
    result = VerificationResult("all", {})
    checked = {}
    away = dict(connections.away)
    for name, conn in connections.conns.items():
        try:
            with translate_database_errors():
                result.add_node_result(name, check(conn, name))
            checked[name] = conn
        except (DatabaseUnavailableError, SchemaError) as error:
            away[name] = str(error)
    result.add_violations(
        RuleViolation("nodes", {"node": name, "error": why}) for name, why in away.items()
    )
    if connections.fleet.owner.name in checked:
        result.add_violations(verify_fleet(NodeConnections(connections.fleet, checked, away)))
    return result, list(checked)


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
