"""``fencepost stats``: counts and latency percentiles for a time range."""

from dataclasses import replace
from typing import Final

import click

from fencepost.cli.filtering import note_if_period_is_empty
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import open_snapshot_session
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    tenant_option,
)
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.timeline import WaitReason
from fencepost.errors import InvalidInputError
from fencepost.events import check_tenant_id
from fencepost.models import MAX_ROWS_COUNTED
from fencepost.shapes.convert import stats_json
from fencepost.stats.outcomes import PeriodReport
from fencepost.store.configuration.subscriptions import get_subscription_by_id_or_name
from fencepost.store.statistics.backlog import BacklogCounts, read_backlog
from fencepost.store.statistics.figures import read_period_report, resolve_time_window
from fencepost.text import format_duration, format_timestamp

_COUNT_FIELD_BY_LABEL: Final = {
    "attempts": "attempts",
    "delivered": "delivered",
    "failed": "failed",
    "dead lettered": "dead",
    "replayed": "replayed",
    "discarded": "discarded",
    "lease expiries": "lease_expiries",
    "fenced writes": "fenced",
}
"""For each label that ``fencepost stats`` prints, the attribute of ``Stats.figures`` to show."""


@click.command(
    "stats",
    cls=CommandWithExamples,
    examples=("fencepost stats", "fencepost stats --subscription shop --from -1h --json"),
)
@click.option("--subscription", metavar="NAME|ID", help="Filter by subscription.")
@tenant_option("Filter by tenant.")
@click.option("--from", "since", metavar="TIME", help="Start. Default: 24 hours before the end.")
@click.option("--to", "until", metavar="TIME", help="End. Default: now.")
@json_option
def stats_command(
    subscription: str | None,
    since: str | None,
    until: str | None,
    *,
    tenant: str | None,
    as_json: bool,
) -> None:
    """Show the success rate, counts, latencies and retry rates.

    TIME is absolute (2026-11-30T16:00Z) or relative to now (-15m, -24h, -7d). The period is
    widened to whole minutes, or to whole hours where it is over a day old, and ends now at the
    latest. The output names the period that was used. The success rate is kept for 13 months, and
    the other figures for as long as the events.
    """
    bounds = {"from": since, "to": until}
    try:
        if tenant is not None:
            check_tenant_id(tenant)
        window = DeliveryFilter.from_params({name: [t] for name, t in bounds.items() if t})
    except InvalidInputError as error:
        raise click.BadParameter(str(error), param_hint=f"--{error.field}") from error
    with open_snapshot_session() as db:
        note_if_period_is_empty(db, window)
        sub = (
            None
            if subscription is None
            else get_subscription_by_id_or_name(db.conn, subscription, tenant).id
        )
        report = read_period_report(
            db.conn, resolve_time_window(db.conn, window.since, window.until), sub, tenant
        )
        if as_json:
            print_json(stats_json(report, tenant=tenant))
            return
        backlog = read_backlog(db.conn, sub, tenant=tenant, counts_dead=False)
    _print_stats(report, backlog)


def _describe_backlog(backlog: BacklogCounts) -> str | None:
    counts = {
        "awaiting fan-out": backlog.in_outbox,
        "queued": backlog.queued,
        "paused": backlog.paused,
        "in flight": backlog.in_flight,
        "waiting to retry": backlog.sleeping,
        "waiting for the endpoint": backlog.down,
        "on hold": backlog.on_hold,
    }
    parts = [
        f"{MAX_ROWS_COUNTED}+ {label}" if count > MAX_ROWS_COUNTED else f"{count} {label}"
        for label, count in counts.items()
        if count
    ]
    return ", ".join(parts) or None


def _describe_success_rate(report: PeriodReport) -> str:
    outcomes = report.outcomes
    if outcomes is None:
        return f"not known before {format_timestamp(report.known.counts)}"
    percent = outcomes.success_percent
    rate = "none has ended" if percent is None else f"{percent}%"
    text = f"{rate} ({outcomes.arrived} arrived, {outcomes.failed} failed, {outcomes.open} open)"
    if report.counted == report.stats.window:
        return text
    since, until = map(format_timestamp, (report.counted.since, report.counted.until))
    text += f" from {since} to {until}"
    return text if report.are_outcomes_whole else f"{text}; earlier days are not known"


def _print_stats(report: PeriodReport, backlog: BacklogCounts) -> None:
    stats = report.stats
    headline = {"success rate": _describe_success_rate(report)}
    if not report.is_whole:
        headline["other figures"] = f"not kept before {format_timestamp(report.known.deliveries)}"
        if not stats.window.length:
            print_name_value_lines(headline)
            return
    states = ", ".join(f"{count} {state}" for state, count in stats.states.items() if count)
    figures = stats.figures
    reasons = ", ".join(
        f"{count} {reason}" for reason, count in figures.dead_letters_by_reason.items()
    )
    print_name_value_lines(
        {
            **headline,
            "from": stats.window.since,
            "to": stats.window.until,
            "as of": stats.as_of,
            "deliveries": f"{stats.received} ({states})" if states else stats.received,
            "retry rate": _format_percent(figures.retry_rate),
            "first try": _format_percent(figures.first_try_rate),
            **{label: getattr(figures, name) for label, name in _COUNT_FIELD_BY_LABEL.items()},
            "dead letters": reasons or None,
            "backlog now": _describe_backlog(backlog),
        }
    )
    if segments := figures.percentiles_by_timeline_segment():
        waits = [
            replace(one, kind=f"waiting for {one.kind}")
            for one in figures.percentiles_by_wait_reason()
            if one.kind != WaitReason.PAUSED  # the table's row "held" already shows paused time
        ]
        click.echo()
        print_table(
            ("segment", "count", "p50", "p95", "p99", "longest"),
            [
                (one.kind.replace("_", " "), one.count,
                 *map(format_duration, (one.p50_ms, one.p95_ms, one.p99_ms, one.max_ms)))
                for one in (*segments, *waits)
            ],
        )  # fmt: skip


def _format_percent(share: float | None) -> str | None:
    return None if share is None else f"{share:.1%}"
