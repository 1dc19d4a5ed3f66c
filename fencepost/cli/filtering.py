"""Filter options and paginated output, shared by ``delivery`` and ``dlq``."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, timedelta
from functools import partial
from typing import Any, Final
from uuid import UUID

import click

from fencepost import operations as ops
from fencepost.cli.session import Session
from fencepost.cli.terminal import (
    combine_options,
    print_json,
    print_table_with_tenant_column,
    print_to_stderr,
)
from fencepost.deliveries.explanation import DEFERRAL_LABELS
from fencepost.deliveries.filters import (
    FILTER_PARAMETERS,
    DeliveryFilter,
    FilterParameter,
    to_absolute_time,
)
from fencepost.deliveries.pagination import CursorCodec
from fencepost.deliveries.states import WAITING, State
from fencepost.errors import InvalidInputError, NotFoundError
from fencepost.models import Delivery, ErrorClass
from fencepost.store.configuration.subscriptions import (
    get_subscription,
    get_subscription_by_id_or_name,
)
from fencepost.store.configuration.tenant_names import read_tenant_names
from fencepost.store.rows import read_database_time
from fencepost.text import capitalize_first

_CHOICES_BY_LIST_FILTER: Final = {
    "state": click.Choice([state.lower() for state in State], case_sensitive=False),
    "err": click.Choice([error.value for error in ErrorClass]),
}


def _option_names_for_filter(parameter: FilterParameter) -> tuple[str, ...]:
    return parameter.flags or (f"--{parameter.name.replace('_', '-')}",)


def _make_list_filter_option(parameter: FilterParameter) -> Callable[[Any], Any]:
    flag, *aliases = _option_names_for_filter(parameter)
    choices = _CHOICES_BY_LIST_FILTER.get(parameter.name)
    text = capitalize_first(parameter.help)
    if choices:
        text += f": {', '.join(choices.choices)}"
    text += "."
    if parameter.value == "0|1":
        return click.option(
            f"{flag}/--no-{flag[2:]}", parameter.filter_field_name, default=None, help=text
        )
    if parameter.is_repeatable:
        text += " Repeatable."
    return click.option(
        flag,
        *aliases,
        parameter.filter_field_name,
        multiple=parameter.is_repeatable,
        type=choices,
        metavar=parameter.value,
        help=text,
    )


delivery_filter_options = combine_options(
    *map(_make_list_filter_option, FILTER_PARAMETERS.values())
)
dlq_filter_options = combine_options(
    *(_make_list_filter_option(each) for each in FILTER_PARAMETERS.values() if each.is_for_dlq)
)
pagination_options = combine_options(
    click.option("--limit", type=click.IntRange(1, 200), default=50, help="Rows per page."),
    click.option("--after", metavar="CURSOR", help="Show the page after this cursor."),
    click.option("--before", metavar="CURSOR", help="Show the page before this cursor."),
    click.option("--with-references", is_flag=True, help="Add the events' references to --json."),
)

_COMMON_DELIVERY_COLUMNS: Final = ("subscription", "event type", "attempts", "last answer")

_CURSOR_SIGNING_KEY: Final = b"a place in a list of the command line"
"""Signs page cursors. No secret: CLI users read the database, but may lack the dashboard's key."""


def build_filter(
    db: Session, options: Mapping[str, Any], *, is_strict: bool = False
) -> DeliveryFilter:
    """Build a filter from ``delivery_filter_options``.

    An unknown tenant prints a note. With ``is_strict``, raise if every named tenant is unknown.
    """
    subs = [
        get_subscription_by_id_or_name(db.conn, text, *options["tenant"]) for text in options["sub"]
    ]
    params: dict[str, list[str]] = {}
    for name, parameter in FILTER_PARAMETERS.items():
        value: Any
        if name == "sub":
            value = tuple(sub.id for sub in subs)
        else:
            value = options.get(parameter.filter_field_name)
        if texts := parameter.format_value(value):
            params[name] = texts
    try:
        scope = DeliveryFilter.from_params(params)
    except InvalidInputError as error:
        hint = (
            _option_names_for_filter(FILTER_PARAMETERS[error.field])[0]
            if error.field in FILTER_PARAMETERS
            else None
        )
        raise click.BadParameter(str(error), param_hint=hint) from error
    _check_tenants_exist(db, scope.tenant, is_strict=is_strict)
    note_if_period_is_empty(db, scope)
    return ops.deliveries.fill_derived_filter_fields(db, scope)


def note_if_period_is_empty(db: Session, scope: DeliveryFilter) -> None:
    """Warn if --from and --to leave no time. That is no error, since a script may mean it."""
    if scope.since is None:
        return
    now = read_database_time(db.conn)
    since = to_absolute_time(scope.since, now)
    if since >= min(to_absolute_time(scope.until or now, now), now):
        today = now.astimezone(UTC).date()
        day = min(since.astimezone(UTC).date(), today)
        end = f" --to {day + timedelta(days=1)}" if day < today else ", without --to"
        print_to_stderr(
            "The period is empty: --from must be in the past, and earlier than --to."
            f" A date means its first moment in UTC. For that whole day, type --from {day}{end}"
        )


def _check_tenants_exist(db: Session, tenants: Sequence[str], *, is_strict: bool) -> None:
    if not tenants:
        return
    from fencepost.store.configuration.tenants import get_tenant

    unknown = []
    for tenant in tenants:
        try:
            get_tenant(db.conn, tenant)
        except NotFoundError as error:
            unknown.append(error)
    if is_strict and unknown and len(unknown) == len(tenants):
        raise unknown[0]
    for each in unknown:
        print_to_stderr(str(each))


def subscription_names_by_id(db: Session, deliveries: Iterable[Delivery]) -> dict[UUID, str]:
    """Return the names of these deliveries' subscriptions, including removed ones, by id."""
    ids = {delivery.subscription_id for delivery in deliveries}
    return {id_: get_subscription(db.conn, id_, with_removed=True).name for id_ in ids}


def print_deliveries(db: Session, scope: DeliveryFilter, options: Mapping[str, Any]) -> None:
    """Print the requested page, as a table or JSON, and the next page's cursor."""
    after = options["after"]
    before = options["before"]
    if after is not None and before is not None:
        raise click.UsageError("use --after or --before, not both")
    cursors = CursorCodec(_CURSOR_SIGNING_KEY)
    fingerprint = scope.fingerprint()
    page = ops.deliveries.list_delivery_page(
        db,
        scope,
        limit=options["limit"],
        after=cursors.decode(after, scope=fingerprint, field="after"),
        before=cursors.decode(before, scope=fingerprint, field="before"),
    )
    next_cursor = cursors.encode(page.next, scope=fingerprint)
    references = partial(ops.deliveries.read_event_references, db, page.rows)
    if options["as_json"]:
        from fencepost.shapes.convert import delivery_json

        previous_cursor = cursors.encode(page.prev, scope=fingerprint)
        objects = [dict(delivery_json(row)) for row in page.rows]
        if options["with_references"]:
            for each, refs in zip(objects, references(), strict=True):
                each["references"] = refs
        print_json({"data": objects, "next": next_cursor, "prev": previous_cursor})
        return
    names = subscription_names_by_id(db, page.rows)
    columns: tuple[str, ...]
    if scope.is_sorted_by_dlq_time:
        columns = (*_COMMON_DELIVERY_COLUMNS, "reason", "entered")
    else:
        columns = ("state", *_COMMON_DELIVERY_COLUMNS, "due", "updated")
    rows = [
        _delivery_table_row(row, names[row.subscription_id], is_dlq=scope.is_sorted_by_dlq_time)
        for row in page.rows
    ]
    tenants = [row.tenant for row in page.rows]
    tenant_names = read_tenant_names(db.conn, tenants)
    print_table_with_tenant_column(
        ("id", *columns), rows, tenants, tenant_names, references=references()
    )
    if next_cursor is not None:
        print_to_stderr(f"Next page: --after {next_cursor}")


def _delivery_table_row(row: Delivery, subscription: str, *, is_dlq: bool) -> tuple[object, ...]:
    last_result = " ".join(
        str(part) for part in (row.last_status, row.last_error) if part is not None
    )
    common = subscription, row.event_type, row.attempt_count, last_result or None
    if is_dlq:
        return row.id, *common, row.dead_reason, row.dead_at
    due = row.next_attempt_at if row.current_state in WAITING else None
    deferral = row.deferred_for and DEFERRAL_LABELS[row.deferred_for]
    return row.id, row.current_state, *common, deferral or due, row.updated_at
