"""``fencepost incident``: list and show incidents, and send their undelivered events."""

from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.terminal import (
    format_one_line_value,
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_table_with_tenant_column,
    print_tenant_warnings,
    tenant_option,
)
from fencepost.deliveries.places import Place
from fencepost.events import check_tenant_id
from fencepost.health.account import MAX_COUNTED
from fencepost.health.incidents import Incident
from fencepost.health.story import build_incident_timeline, incident_headline
from fencepost.operations.accounts import Shown, count_lacks
from fencepost.shapes.convert import (
    detailed_incident_json,
    discarded_missing_events_json,
    incident_json,
    sent_missing_events_json,
)
from fencepost.store.configuration.subscriptions import (
    get_subscription,
    get_subscription_by_id_or_name,
)
from fencepost.store.configuration.tenant_names import read_tenant_names
from fencepost.store.health.incidents import IncidentFilter

_INCIDENT_ID_ARGUMENT = click.argument("incident_id", metavar="ID", type=click.UUID)
_COUNT_OPTION = click.option(
    "--count", type=click.IntRange(0), help="Do nothing if it would act on more events than this."
)
_EXAMPLE_INCIDENT_ID = "01940c4e-6a53-7c1b-b3c8-0a4d1c2b3e4f"


@click.group("incident", cls=GroupWithExamples)
def incident_command() -> None:
    """List and show incidents, and send or discard what they have left missing.

    An incident is one endpoint's trouble, from its first failure until no event is missing.
    """


@incident_command.command(
    "list",
    examples=("fencepost incident list --unsettled", "fencepost incident list --tenant acme"),
)
@click.option("--subscription", metavar="NAME|ID", help="Filter by subscription.")
@tenant_option("Filter by tenant.")
@click.option("--unsettled", is_flag=True, help="Only those that go on, or have events missing.")
@click.option("--limit", type=click.IntRange(1, 200), default=20, help="How many to show.")
@json_option
def list_(
    subscription: str | None, tenant: str | None, limit: int, *, unsettled: bool, as_json: bool
) -> None:
    """List incidents, newest first."""
    if tenant is not None:
        check_tenant_id(tenant)
    with open_session() as db:
        sub = (
            None
            if subscription is None
            else get_subscription_by_id_or_name(db.conn, subscription, tenant).id
        )
        scope = IncidentFilter(sub=sub, tenant=tenant, only="unsettled" if unsettled else None)
        incidents = ops.incidents.list_incident_page(db, scope, limit=limit).rows
        ids = {incident.subscription_id for incident in incidents}
        names = {id_: get_subscription(db.conn, id_, with_removed=True).name for id_ in ids}
        tenant_names = read_tenant_names(db.conn, (incident.tenant for incident in incidents))
        lacks = {} if as_json else count_lacks(db, incidents)
    if as_json:
        print_json({"data": [incident_json(incident) for incident in incidents]})
        return
    print_table_with_tenant_column(
        ("id", "stage", "subscription", "cause", "began", "recovered", "missing"),
        [
            (one.id, one.stage, names[one.subscription_id], _format_status_and_cause(one),
             one.began_at, one.recovered_at, lacks[one.id].in_words if one.id in lacks else None)
            for one in incidents
        ],
        [incident.tenant for incident in incidents],
        tenant_names,
    )  # fmt: skip


def _format_status_and_cause(incident: Incident) -> str:
    return f"{incident.status} {incident.cause}" if incident.status else incident.cause


@incident_command.command("show", examples=(f"fencepost incident show {_EXAMPLE_INCIDENT_ID}",))
@_INCIDENT_ID_ARGUMENT
@json_option
def show(incident_id: UUID, *, as_json: bool) -> None:
    """Show an incident's timeline, and what has become of its events."""
    with open_session() as db:
        report = ops.incidents.read_incident_report(db, incident_id)
    if as_json:
        print_json(detailed_incident_json(report, for_customer=False))
        return
    click.echo(f"{format_one_line_value(incident_headline(report, for_customer=False))}.\n")
    if waiting := report.describe_waiting():
        click.echo(f"{waiting}\n")
    if apart := report.account.apart_in_words():
        click.echo(f"These counts include {apart}.\n")
    counts: dict[str, object] = {}
    for place in Place:
        count = report.account.with_apart.count_in(place)
        counts[place.replace("_", " ")] = f"over {MAX_COUNTED}" if count > MAX_COUNTED else count
    print_name_value_lines(
        {
            "stage": report.incident.stage,
            "cause": _format_status_and_cause(report.incident),
            **counts,
        }
    )
    click.echo()
    rows = [
        (entry.at, f"{entry.summary}. {entry.detail or ''}".strip())
        for entry in build_incident_timeline(report, for_customer=False)
    ]
    print_table(("time", "what happened"), rows)
    print_tenant_warnings(report.incident.tenant)


@incident_command.command(
    "send-missing", examples=(f"fencepost incident send-missing {_EXAMPLE_INCIDENT_ID}",)
)
@_INCIDENT_ID_ARGUMENT
@_COUNT_OPTION
@json_option
def send_missing(incident_id: UUID, count: int | None, *, as_json: bool) -> None:
    """Send all that an incident's endpoint lacks.

    Replays its dead letters, sends its waiting retries now, and backfills what passed it by. Lifts
    a pause or off that this incident caused, and no other. Workers do the sending; `fencepost
    incident show` tells how far they are.
    """
    with open_session() as db:
        result = ops.incidents.send_missing_events(db, incident_id, _shown(count))
        if as_json:
            replay, was_resumed, backfills = result
            print_json(sent_missing_events_json(replay, backfills, was_resumed=was_resumed))
            return
        report = ops.incidents.read_incident_report(db, incident_id)
    if result.was_resumed:
        click.echo("The subscription was resumed.")
    if result.replay:
        click.echo(f"Replay {result.replay.id} sends {result.replay.eligible} again.")
    for backfill in result.backfills:
        click.echo(f"Backfill {backfill.id} sends {backfill.eligible} that passed it by.")
    if report.account.later:
        missed = report.count_in_words(report.account.later)
        click.echo(f"This incident is settled, so it does not send the {missed} missed since.")
        click.echo("Use a newer incident, or `fencepost dlq replay`.")
    elif not (result.replay or result.backfills):
        click.echo("Nothing has to be sent again.")
    if waiting := report.describe_waiting():
        click.echo(waiting)
    if report.subscription.is_stopped or report.is_tenant_paused:
        paused = "tenant" if report.is_tenant_paused else "subscription"
        click.echo(f"Nothing leaves until you resume the {paused}: this incident did not pause it.")


@incident_command.command(
    "discard-missing",
    examples=(f"fencepost incident discard-missing {_EXAMPLE_INCIDENT_ID} --count 3",),
)
@_INCIDENT_ID_ARGUMENT
@_COUNT_OPTION
@json_option
def discard_missing(incident_id: UUID, count: int | None, *, as_json: bool) -> None:
    """Give up on what an incident's endpoint lacks.

    Discards its dead letters, erased ones too, and stops offering what passed it by.
    """
    with open_session() as db:
        result = ops.incidents.discard_missing_events(db, incident_id, _shown(count))
    if as_json:
        print_json(discarded_missing_events_json(*result))
        return
    for discard in result.discards:
        click.echo(f"Discard {discard.id} gives up on {discard.eligible}.")
    if result.passed_by:
        click.echo(f"Gave up on {result.passed_by} that passed it by.")
    if not (result.discards or result.passed_by):
        click.echo("There is nothing to discard.")


def _shown(count: int | None) -> Shown | None:
    return None if count is None else Shown(count)
