"""``fencepost tenant report``: each tenant's deliveries in a calendar month."""

import click

from fencepost import operations as ops
from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import open_snapshot_session
from fencepost.cli.terminal import json_option, print_json, print_table, print_to_stderr
from fencepost.errors import InvalidInputError
from fencepost.shapes.convert import tenant_report_json
from fencepost.spreadsheets import BYTE_ORDER_MARK, format_csv_lines
from fencepost.stats.reports import COLUMNS, TenantReport


@click.command(
    "report",
    cls=CommandWithExamples,
    examples=("fencepost tenant report", "fencepost tenant report --month 2026-10 --csv"),
)
@click.option("--month", metavar="YYYY-MM", help="In UTC. Default: the last whole month.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV.")
@json_option
def report_command(month: str | None, *, as_csv: bool, as_json: bool) -> None:
    """Show each tenant's deliveries and success rate in a calendar month.

    A delivery counts in the month in which it was created. It is open while it waits or is retried.
    """
    if as_csv and as_json:
        raise click.UsageError("Give either --csv or --json.")
    with open_snapshot_session() as db:
        try:
            report = ops.reports.report_on_month(db, month)
        except InvalidInputError as error:
            raise click.BadParameter(str(error), param_hint="--month") from error
    if as_json:
        print_json(tenant_report_json(report))
    elif as_csv:
        text = BYTE_ORDER_MARK + format_csv_lines(report.as_spreadsheet())
        click.echo(text.encode(), nl=False)
    else:
        _print_report(report)
    if report.note:
        print_to_stderr(f"note: {report.note}")


def _print_report(report: TenantReport) -> None:
    so_far = "" if report.has_ended else ", so far"
    print_to_stderr(f"Deliveries created in {report.asked.since:%B %Y} (UTC){so_far}:")
    rows = report.list_figures()
    for figures, row in zip(rows, report.rows, strict=True):
        if figures["success_rate"] is not None:
            figures["success_rate"] = f"{row.outcomes.success_percent}%"
    print_table([name.replace("_", " ") for name in COLUMNS], [[*row.values()] for row in rows])
