"""Filter options and paginated output, shared by ``delivery`` and ``dlq``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final
from uuid import UUID

import click

from fencepost.cli.session import Session
from fencepost.cli.terminal import combine, print_json, print_with_tenants, say
from fencepost.deliveries.filters import Cursors, DeliveryFilter
from fencepost.deliveries.models import Delivery, ErrorClass
from fencepost.deliveries.states import WAITING
from fencepost.encryption.keyring import Keyring
from fencepost.errors import InvalidInputError
from fencepost.shapes.convert import delivery_json
from fencepost.store.deliveries import list_deliveries
from fencepost.store.events import with_refs
from fencepost.store.keys import DatabaseKeyStore
from fencepost.store.subscriptions import find_subscription, get_subscription

scope_options = combine(
    click.option(
        "--tenant", "tenants", multiple=True, metavar="ID", help="Filter by tenant. Repeatable."
    ),
    click.option(
        "--search",
        "--ref",
        metavar="TEXT",
        help="Filter by reference (4711 or order:4711), idempotency key or id.",
    ),
    click.option(
        "--subscription",
        "subscriptions",
        multiple=True,
        metavar="NAME|ID",
        help="Filter by subscription. Repeatable.",
    ),
    click.option(
        "--event-type",
        "types",
        multiple=True,
        metavar="GLOB",
        help="Filter by event type, such as 'invoice.*'. Repeatable.",
    ),
    click.option("--from", "since", metavar="TIME", help="Start: 2026-11-30T16:00Z, -15m or -7d."),
    click.option("--to", "until", metavar="TIME", help="End (exclusive), in the same format."),
    click.option(
        "--error",
        "errors",
        multiple=True,
        type=click.Choice([error.value for error in ErrorClass]),
        metavar="CLASS",
        help=f"Filter by last error: {', '.join(ErrorClass)}. Repeatable.",
    ),
)
page_options = combine(
    click.option("--limit", type=click.IntRange(1, 200), default=50, help="Rows per page."),
    click.option("--after", metavar="CURSOR", help="Show the page after this cursor."),
    click.option("--before", metavar="CURSOR", help="Show the page before this cursor."),
)

_PARAMETERS: Final = {
    "tenants": "tenant",
    "search": "q",
    "states": "state",
    "types": "type",
    "errors": "err",
    "since": "from",
    "until": "to",
}
_OPTIONS: Final = {
    "from": "--from",
    "to": "--to",
    "type": "--event-type",
    "tenant": "--tenant",
    "q": "--search",
}
_COLUMNS: Final = ("subscription", "event type", "attempts", "last answer")

_CURSOR_KEY: Final = b"a place in a list of the command line"
"""Not a secret: CLI users can read the database anyway, and may not have the dashboard's key."""


def scope_of(db: Session, options: Mapping[str, Any]) -> DeliveryFilter:
    """Build a filter from the values of ``scope_options`` and ``--state``."""
    params: dict[str, list[str]] = {}
    for option, value in options.items():
        if option == "subscriptions":
            tenants = options.get("tenants", ())
            params["sub"] = [str(find_subscription(db.conn, text, *tenants).id) for text in value]
        elif value or (option == "search" and value is not None):
            params[_PARAMETERS[option]] = [value] if isinstance(value, str) else list(value)
    try:
        scope = DeliveryFilter.from_params(params)
    except InvalidInputError as error:
        hint = _OPTIONS.get(error.field)
        raise click.BadParameter(str(error), param_hint=hint) from error
    return scope if scope.q is None else with_refs(db.conn, payload_keyring(db), scope)


def payload_keyring(db: Session) -> Keyring:
    """Return the keyring that opens references, or raise SettingsError."""
    return db.settings.keyring(DatabaseKeyStore(db.settings, db.role, is_for_looking=True))


def subscription_names(db: Session, deliveries: Iterable[Delivery]) -> dict[UUID, str]:
    """Return the names of these deliveries' subscriptions, including removed ones, by id."""
    ids = {delivery.subscription_id for delivery in deliveries}
    return {id_: get_subscription(db.conn, id_, with_removed=True).name for id_ in ids}


def print_deliveries(
    db: Session,
    scope: DeliveryFilter,
    *,
    limit: int,
    after: str | None,
    before: str | None,
    as_json: bool,
) -> None:
    """Print one page of deliveries and the cursor for the next."""
    if after is not None and before is not None:
        raise click.UsageError("use --after or --before, not both")
    cursors, fingerprint = Cursors(_CURSOR_KEY), scope.fingerprint()
    page = list_deliveries(
        db.conn,
        scope,
        limit=limit,
        after=cursors.read(after, scope=fingerprint, field="after"),
        before=cursors.read(before, scope=fingerprint, field="before"),
    )
    following = cursors.write(page.next, scope=fingerprint)
    if as_json:
        preceding = cursors.write(page.prev, scope=fingerprint)
        objects = [delivery_json(row) for row in page.rows]
        print_json({"data": objects, "next": following, "prev": preceding})
        return
    names = subscription_names(db, page.rows)
    columns = (
        (*_COLUMNS, "reason", "entered")
        if scope.is_by_entry
        else ("state", *_COLUMNS, "due", "updated")
    )
    rows = [_row(row, names[row.subscription_id], is_dlq=scope.is_by_entry) for row in page.rows]
    print_with_tenants(("id", *columns), rows, [row.tenant for row in page.rows])
    if following is not None:
        say(f"Next page: --after {following}")


def _row(row: Delivery, subscription: str, *, is_dlq: bool) -> tuple[object, ...]:
    answer = " ".join(str(part) for part in (row.last_status, row.last_error) if part is not None)
    common = subscription, row.event_type, row.attempt_count, answer or None
    if is_dlq:
        return row.id, *common, row.dead_reason, row.dead_at
    due = row.next_attempt_at if row.current_state in WAITING else None
    return row.id, row.current_state, *common, due, row.updated_at
