"""``fencepost doctor``: read-only checks of an installation, each with a suggested fix."""

import click

from fencepost.cli.root import EXIT_CODE_FAILURE, CommandWithExamples
from fencepost.cli.terminal import json_option, print_json
from fencepost.operations.checks.findings import DoctorFinding
from fencepost.operations.checks.installation import run_all_checks
from fencepost.text import escape_to_one_line


@click.command(
    "doctor", cls=CommandWithExamples, examples=("fencepost doctor", "fencepost doctor --json")
)
@json_option
@click.pass_context
def doctor_command(ctx: click.Context, *, as_json: bool) -> None:
    """Diagnose problems with this installation.

    Checks settings, keys, database, rights, environment, replication, clocks, schema, workers and
    their jobs, sources, outbox, leases, the health of subscriptions, outbound connections, client
    certificates, API tokens, single sign-on and table bloat, and suggests fixes. Changes nothing.

    Exits with 1 if it finds a problem, and with 0 if there are only warnings.
    """
    findings = list(run_all_checks())
    if as_json:
        print_json({"data": [_as_json(finding) for finding in findings]})
    else:
        for finding in findings:
            click.echo(format_finding(finding))
    if any(finding.level == "problem" for finding in findings):
        ctx.exit(EXIT_CODE_FAILURE)


def format_finding(finding: DoctorFinding) -> str:
    """Return a finding as one line, and below it any lines of its script."""
    fix = "" if finding.fix is None else f". Fix: {finding.fix}"
    first = f"{finding.level:<7}  {finding.subject}: {finding.message}{fix}"
    return "\n    ".join(map(escape_to_one_line, (first, *finding.script)))


def _as_json(finding: DoctorFinding) -> dict[str, str | None]:
    return {
        "level": finding.level,
        "subject": finding.subject,
        "message": finding.message,
        "mend": finding.fix and "\n".join((finding.fix, *finding.script)),
    }
