"""``fencepost tenant``: inspect, limit, pause and remove tenants."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import click
from psycopg import Connection

from fencepost import operations as ops
from fencepost.access.identities import (
    DEFAULT_PORTAL_LINK_TTL_SECONDS,
    MAX_PORTAL_LINK_TTL_SECONDS,
    SESSION_LIFETIME_SECONDS,
)
from fencepost.cli import health_words
from fencepost.cli.root import GroupWithExamples
from fencepost.cli.session import open_session
from fencepost.cli.tenant_report import report_command
from fencepost.cli.terminal import (
    combine_options,
    json_option,
    print_json,
    print_name_value_lines,
    print_table,
    print_tenant_warnings,
    print_to_stderr,
    require_typed_confirmation,
    yes_option,
)
from fencepost.cli.waiting import (
    ask_to_discard_backlog,
    print_resumed_message,
    send_or_discard_option,
)
from fencepost.errors import NotFoundError
from fencepost.health.diagnosis import HealthDiagnosis
from fencepost.models import MAX_ROWS_COUNTED, Tenant
from fencepost.shapes import PortalLink
from fencepost.shapes.convert import detailed_tenant_json, json_from_attributes, tenant_json
from fencepost.store.configuration import tenants as store
from fencepost.store.configuration.snapshot import read_all_event_types
from fencepost.store.configuration.subscriptions import list_subscriptions

_MAX_FOREGROUND_ERASE_BATCHES: Final = 20  # workers erase the rest of a removed tenant
_NO_LIMIT_KEYWORD: Final = "none"


def _parse_number_or_no_limit(text: str) -> float | str:
    if text == _NO_LIMIT_KEYWORD:
        return text
    try:
        return int(text) if text.isdecimal() else float(text)
    except ValueError:
        raise click.BadParameter(f"must be a number or {_NO_LIMIT_KEYWORD!r}") from None


_TENANT_ARGUMENT = click.argument("tenant")
_MAX_IN_FLIGHT_OPTION = click.option(
    "--max-in-flight",
    type=_parse_number_or_no_limit,
    metavar="N|none",
    help="Concurrent requests to all its endpoints.",
)
_RATE_LIMIT_OPTION = click.option(
    "--rate-limit-per-second",
    type=_parse_number_or_no_limit,
    metavar="N|none",
    help="Requests per second to all its endpoints.",
)
_TENANT_FIELD_OPTIONS = combine_options(
    click.option(
        "--name",
        metavar="TEXT|none",
        help="Shown in place of its id. Portal links then no longer change it.",
    ),
    _MAX_IN_FLIGHT_OPTION,
    _RATE_LIMIT_OPTION,
    click.option(
        "--max-endpoints",
        type=_parse_number_or_no_limit,
        metavar="N|none",
        help="How many endpoints its plan allows. With none, the installation's setting applies.",
    ),
    click.option(
        "--contact",
        "contacts",
        multiple=True,
        metavar="ADDRESS|none",
        help="Who is told by e-mail when an endpoint fails. Repeatable; replaces the list.",
    ),
    click.option(
        "--remove-portal-contact",
        "remove_portal_contacts",
        multiple=True,
        metavar="ADDRESS",
        help="Stop the e-mail to somebody who asked for it in the portal. Repeatable.",
    ),
    click.option(
        "--feature",
        "features",
        multiple=True,
        metavar="NAME|none",
        help="Opens the event types that name it. Repeatable; replaces the list.",
    ),
)
_PORTAL_USER_ID_OPTION = click.option(
    "--user", metavar="ID", help="Your application's id for one of its users."
)


@click.group("tenant", cls=GroupWithExamples)
def tenant_command() -> None:
    """Manage tenants: your customers, each with its own events.

    TENANT is your application's id for the customer. It needs no registration.
    """


tenant_command.add_command(report_command)


@tenant_command.command("list", examples=("fencepost tenant list",))
@click.option("--removed", "with_removed", is_flag=True, help="Include removed tenants.")
@json_option
def list_(*, with_removed: bool, as_json: bool) -> None:
    """List tenants by id."""
    with open_session() as db:
        tenants = ops.tenants.list_all_tenants(db.conn, with_removed=with_removed)
        tenants = [ops.tenants.with_erasure_status(db, each) for each in tenants]
        healths = ops.health.read_tenant_health(db, tenants)
    if as_json:
        data = [tenant_json(each, healths.get(each.id)) for each in tenants]
        print_json({"data": data, "next": None, "prev": None})
        return
    columns = ["tenant", "health", "max in flight", "per second"]
    optional = ["name"] if any(each.name for each in tenants) else []
    rows = [
        (
            each.id,
            health_words.health_as_one_word(each, healths.get(each.id)),
            each.max_in_flight,
            each.rate_limit_per_second,
            *([each.name] if optional else []),
        )
        for each in tenants
    ]
    print_table(columns + optional, rows)
    print_tenant_warnings(*(each.id for each in tenants))


@tenant_command.command("show", examples=("fencepost tenant show acme",))
@_TENANT_ARGUMENT
@json_option
def show(tenant: str, *, as_json: bool) -> None:
    """Show a tenant's endpoints, backlog and failures, or how far its removal is."""
    with open_session() as db:
        with db.snapshot_transaction():
            record = ops.tenants.read_tenant(db, tenant)
            activity = store.read_health_and_erasure(db.conn, record)
            subs = list_subscriptions(db.conn, tenant=tenant)
        # These ignore a database error, which would abort the transaction.
        diagnosis = ops.health.read_tenant_health(db, [record]).get(tenant)
        healths = ops.health.read_health_ignoring_db_errors(db, subs.rows)
    facts = detailed_tenant_json(record, activity, diagnosis)
    if as_json:
        print_json(facts)
        return
    capped: dict[object, str] = {MAX_ROWS_COUNTED + 1: f"more than {MAX_ROWS_COUNTED}"}
    display_fields = _format_tenant_fields(facts, diagnosis)
    print_name_value_lines(
        {name.replace("_", " "): capped.get(value, value) for name, value in display_fields.items()}
    )
    if subs.rows:
        click.echo()
        rows = [
            (
                sub.name,
                health_words.health_as_one_word(sub, healths.get(sub.id)),
                sub.endpoint_masked,
                sub.id,
            )
            for sub in subs.rows
        ]
        print_table(("name", "health", "url", "id"), rows)
    if subs.next is not None:
        print_to_stderr("For all its endpoints, use `fencepost subscription list --tenant`.")


@tenant_command.command("add", examples=("fencepost tenant add acme --max-in-flight 20",))
@combine_options(_TENANT_ARGUMENT, _TENANT_FIELD_OPTIONS, json_option)
def add(tenant: str, *, as_json: bool, **limits: object) -> None:
    """Add a tenant, or set the given options if it exists.

    Only a removed tenant needs this before it can have events and subscriptions.
    """
    with open_session() as db:
        created = ops.tenants.create_or_update_tenant(
            db, tenant, _tenant_changes_from_options(limits)
        )
        _warn_of_unknown_features(db.conn, limits)
        diagnosis = ops.health.read_tenant_health(db, [created]).get(tenant)
    _print_tenant(created, diagnosis, as_json=as_json)


@tenant_command.command("edit", examples=("fencepost tenant edit acme --max-in-flight none",))
@combine_options(_TENANT_ARGUMENT, _TENANT_FIELD_OPTIONS, json_option)
def edit(tenant: str, *, as_json: bool, **limits: object) -> None:
    """Change a tenant's name, contacts, features or limits.

    The tenant need not have an event or a subscription yet.
    """
    changes = _tenant_changes_from_options(limits)
    with open_session() as db:
        if changes:
            _warn_if_tenant_is_new(db.conn, tenant=tenant)
        updated = ops.tenants.update_tenant(db, tenant, changes)
        _warn_of_unknown_features(db.conn, limits)
        diagnosis = ops.health.read_tenant_health(db, [updated]).get(tenant)
    _print_tenant(updated, diagnosis, as_json=as_json)


def _warn_if_tenant_is_new(conn: Connection[Any], tenant: str) -> None:
    try:
        store.get_tenant(conn, tenant)
    except NotFoundError:
        print_to_stderr(f"note: tenant {tenant!r} is new")


def _warn_of_unknown_features(conn: Connection[Any], limits: Mapping[str, Any]) -> None:
    if features := set(limits["features"]) - {_NO_LIMIT_KEYWORD}:
        for name in sorted(features - {each.feature for each in read_all_event_types(conn)}):
            print_to_stderr(f"warning: no event type names the feature {name}")


def _tenant_changes_from_options(limits: Mapping[str, object]) -> dict[str, object]:
    changes: dict[str, object] = {}
    for name, value in limits.items():
        if value in (_NO_LIMIT_KEYWORD, (_NO_LIMIT_KEYWORD,)):
            changes[name] = None
        elif value not in (None, ()):
            changes[name] = value
    return changes


def _format_tenant_fields(
    facts: Mapping[str, Any], diagnosis: HealthDiagnosis | None
) -> dict[str, Any]:
    lists = {
        name: ", ".join(facts[name]) or None for name in ("contacts", "portal_contacts", "features")
    }
    fields = {**facts, **lists}
    if awaited := fields.pop("awaited_sources", None):
        fields["awaited_sources"] = ", ".join(awaited)
    return health_words.with_health_and_problems(fields, diagnosis)


def _print_tenant(tenant: Tenant, diagnosis: HealthDiagnosis | None, *, as_json: bool) -> None:
    facts = tenant_json(tenant, diagnosis)
    if as_json:
        print_json(facts)
    else:
        display_fields = _format_tenant_fields(facts, diagnosis)
        print_name_value_lines(
            {name.replace("_", " "): value for name, value in display_fields.items()}
        )


@tenant_command.command("pause", examples=("fencepost tenant pause acme --reason maintenance",))
@_TENANT_ARGUMENT
@click.option("--reason", metavar="TEXT", help="Reason for the pause, visible to the tenant too.")
def pause(tenant: str, reason: str | None) -> None:
    """Hold a tenant's deliveries until it is resumed.

    Its events are still accepted, and still sent to subscriptions for every tenant.
    """
    with open_session() as db:
        paused = ops.pauses.pause_tenant(db, tenant, reason=reason)
    click.echo(f"{tenant} is paused: {paused.paused_reason}. Its deliveries are held.")


@tenant_command.command("resume", examples=("fencepost tenant resume acme",))
@_TENANT_ARGUMENT
@send_or_discard_option
def resume(tenant: str, waiting: str | None) -> None:
    """Resume a tenant."""
    with open_session() as db:
        is_paused = store.get_tenant(db.conn, tenant).state == "paused"
        count = partial(ops.pauses.count_paused_by_tenant, db, tenant)
        to_discard = ask_to_discard_backlog(db, count, waiting) if is_paused else None
        ops.pauses.resume_tenant(
            db, tenant, discard=bool(to_discard), shown=to_discard, patience=math.inf
        )
    print_resumed_message(tenant, has_discarded=bool(to_discard))


@tenant_command.command("link", examples=("fencepost tenant link acme --read-only",))
@_TENANT_ARGUMENT
@_PORTAL_USER_ID_OPTION
@click.option("--user-name", metavar="TEXT", help="That user's name, for the audit log.")
@click.option("--user-email", metavar="ADDRESS", help="Lets that user ask for e-mail.")
@click.option("--tenant-name", metavar="TEXT", help="Names the tenant, unless --name has.")
@click.option("--return-url", metavar="URL", help="Where the portal leads back to.")
@click.option("--read-only", is_flag=True, help="Allow no changes, and show no secrets.")
@click.option(
    "--expires-in",
    type=click.IntRange(1, MAX_PORTAL_LINK_TTL_SECONDS),
    default=DEFAULT_PORTAL_LINK_TTL_SECONDS,
    metavar="SECONDS",
    help="How long the link can be used.",
)
@click.option(
    "--session-expires-in",
    type=click.IntRange(1, SESSION_LIFETIME_SECONDS),
    default=SESSION_LIFETIME_SECONDS,
    metavar="SECONDS",
    help="How long its login lasts.",
)
@click.option("--json", is_flag=True, expose_value=False, help="Print JSON, as it does anyway.")
def link(tenant: str, **terms: object) -> None:
    """Print a link that logs in to the tenant's portal once.

    It begins with FENCEPOST_PUBLIC_URL, or else with the address in FENCEPOST_BIND.
    """
    with open_session() as db:
        made = ops.tenants.make_portal_link(db, tenant, terms, base_url=db.settings.link_base_url)
    print_json(json_from_attributes(PortalLink, made))


@tenant_command.command("end-sessions", examples=("fencepost tenant end-sessions acme",))
@combine_options(_TENANT_ARGUMENT, _PORTAL_USER_ID_OPTION)
def end_sessions(tenant: str, user: str | None) -> None:
    """End the portal sessions and unused links of a tenant, or of one of its users."""
    with open_session() as db:
        ended_count = ops.tenants.end_portal_sessions(db, tenant, user=user)
    click.echo(f"Sessions and unused links ended: {ended_count}.")


@tenant_command.command("remove", examples=("fencepost tenant remove acme --yes",))
@_TENANT_ARGUMENT
@yes_option
def remove(tenant: str, *, yes: bool) -> None:
    """Remove a tenant and permanently erase its data.

    Ends its tokens, sessions and deliveries, and erases its payloads, references, endpoints and
    stored responses. Timelines stay, as does the audit log without its name and people. Deliveries
    to subscriptions for every tenant finish first. Later events are refused until it is created
    again.
    """
    with open_session() as db:
        store.require_tenant_or_its_data(db.conn, tenant)
        print_to_stderr(ops.losses.describe_tenant_removal(db, tenant.strip()))
        require_typed_confirmation("remove it and erase its data", tenant.strip(), yes=yes)
        removed = ops.tenants.remove_and_erase_tenant(
            db, tenant, batches=_MAX_FOREGROUND_ERASE_BATCHES
        )
    click.echo(f"{tenant} is removed.")
    if removed.erased_at is None:
        print_to_stderr(
            "Workers will erase the rest of its data. Follow them with `fencepost tenant show`."
        )
