"""``fencepost apply`` and ``fencepost export``: the configuration as a YAML file."""

from collections import Counter
from functools import partial
from pathlib import Path
from typing import Final

import click

from fencepost.cli.root import CommandWithExamples
from fencepost.cli.session import open_session, open_snapshot_session
from fencepost.cli.source import describe_inspection
from fencepost.cli.subscription_fields import warn_of_bad_types_or_filters
from fencepost.cli.terminal import (
    json_option,
    print_json,
    print_tenant_warnings,
    print_to_stderr,
    tenant_option,
)
from fencepost.encryption.transfer import RecipientPublicKey, unseal_transferred_secret
from fencepost.operations.configuration.applying import Plan
from fencepost.operations.configuration.exporting import describe_left_behind, export_sections
from fencepost.operations.configuration.reading import MAX_CONFIG_FILE_BYTES, ConfigFile
from fencepost.operations.configuration.running import apply_file
from fencepost.operations.configuration.writing import iter_config_file_chunks
from fencepost.operations.sources import inspect_sources
from fencepost.subscriptions.spec import parse_subscription_tenant
from fencepost.text import escape_to_one_line

EXIT_CODE_CONFIG_DIFFERS: Final = 3
_DIFF_SIGN_BY_ACTION: Final = {"add": "+", "update": "~", "remove": "-"}


@click.command(
    "apply",
    cls=CommandWithExamples,
    examples=(
        "fencepost apply -f webhooks.yaml --dry-run",
        "fencepost apply -f webhooks.yaml --prune",
        "fencepost apply -f webhooks.yaml --prune --dry-run --exit-code   # detect drift",
    ),
)
@click.option(
    "-f",
    "--file",
    "paths",
    required=True,
    multiple=True,
    type=click.Path(exists=True, dir_okay=False, allow_dash=True),
    help="The YAML file, or - for standard input.",
)
@click.option("--dry-run", is_flag=True, help="Show what would change, and save nothing.")
@click.option("--prune", is_flag=True, help="Also remove what the file's sections do not list.")
@tenant_option("With --prune: remove only this tenant's subscriptions.")
@click.option(
    "--exit-code", is_flag=True, help=f"Exit with {EXIT_CODE_CONFIG_DIFFERS} if anything differs."
)
@json_option
def apply_command(
    paths: tuple[str, ...],
    tenant: str | None,
    *,
    dry_run: bool,
    prune: bool,
    exit_code: bool,
    as_json: bool,
) -> None:
    """Make subscriptions, alerts, event types, tenants' limits and sources match a file.

    All of it is applied, or nothing. See docs/reference/configuration.md. At its simplest:

    \b
      subscriptions:
        - name: billing
          url: https://billing.example/hooks
          event_types: [invoice.*]

    --prune leaves a customer's endpoints alone unless the file has a subscription of that tenant.
    """  # noqa: D301 - click's mark for a block that it must not wrap
    path, *others = paths
    if others:
        raise click.BadParameter("may be given only once", param_hint="--file")
    if parse_subscription_tenant(tenant) is not None and not prune:
        raise click.UsageError("--tenant only limits --prune; add that, or leave it out")
    with click.open_file(path, "rb") as stream:
        data = stream.read(MAX_CONFIG_FILE_BYTES + 1)
    with open_session(require=("endpoint_keys",)) as db:
        name = "stdin" if path == "-" else path
        file = ConfigFile(
            data, name, Path(path).parent, partial(unseal_transferred_secret, db.endpoint_keyring)
        )
        plan, sources = apply_file(
            db,
            file,
            prune=prune,
            tenant=tenant,
            dry_run=dry_run,
            review=lambda plan: warn_of_bad_types_or_filters(db, plan.changed_options),
        )
    print_plan = _print_plan_json if as_json else _print_planned_changes
    print_plan(plan, dry_run=dry_run)
    print_tenant_warnings(*(change.tenant for change in plan.changes))
    # This only warns: a file may be applied before the table exists, or far from its database.
    for source, found in inspect_sources(plan.changed_sources, sources).items():
        for line in describe_inspection(source, found):
            print_to_stderr(line)
    for warning in plan.warnings:
        print_to_stderr(f"Warning: {warning}")
    if plan.generated_secret_count and not dry_run:
        print_to_stderr(
            "Get each generated signing secret with: fencepost subscription reveal-secret NAME"
        )
    if exit_code and plan.changes:
        raise click.exceptions.Exit(EXIT_CODE_CONFIG_DIFFERS)


def _print_planned_changes(plan: Plan, *, dry_run: bool) -> None:
    for change in plan.changes:
        tenant_note = "" if change.tenant is None else f" (tenant {change.tenant})"
        head = f"{_DIFF_SIGN_BY_ACTION[change.action]} {change.kind} {change.name}{tenant_note}"
        click.echo("\n    ".join(map(escape_to_one_line, [head, *change.details])))
    counts = Counter(change.action for change in plan.changes)
    labels = ("to add", "to update", "to remove") if dry_run else ("added", "updated", "removed")
    summary = ", ".join(
        f"{counts[action]} {word}"
        for action, word in zip(_DIFF_SIGN_BY_ACTION, labels, strict=True)
    )
    note = " Nothing was saved." if dry_run else ""
    click.echo(f"{summary}, {plan.unchanged_count} unchanged.{note}")


def _print_plan_json(plan: Plan, *, dry_run: bool) -> None:
    field_names = ("action", "kind", "name", "tenant", "details")
    changes = [{name: getattr(change, name) for name in field_names} for change in plan.changes]
    print_json({"changes": changes, "unchanged": plan.unchanged_count, "dry_run": dry_run})


@click.command(
    "export",
    cls=CommandWithExamples,
    examples=(
        "fencepost export > webhooks.yaml",
        "fencepost export --seal-for fppk:k1:… > moved.yaml",
    ),
)
@tenant_option("Only this tenant's subscriptions and limits.")
@click.option(
    "--seal-for",
    metavar="KEY",
    help="Include the secrets, encrypted for the installation whose `fencepost keys public` it is.",
)
def export_command(tenant: str | None, seal_for: str | None) -> None:
    """Print the configuration as a file for `fencepost apply`.

    Secrets are masked. Applying a masked value keeps the stored one. With --seal-for, the file
    also has the pauses, and every option for which the target may have another default.
    """
    recipient = None if seal_for is None else RecipientPublicKey.parse(seal_for.strip())
    with open_snapshot_session(require=("endpoint_keys",) if recipient else ()) as db:
        sections = export_sections(db, tenant, recipient)
        if recipient:
            for warning in describe_left_behind(db, tenant):
                print_to_stderr(f"Warning: {warning}")
    for chunk in iter_config_file_chunks(sections):
        click.echo(chunk, nl=False)
