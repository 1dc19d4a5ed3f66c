"""Finding deliveries and events, and replaying or discarding a single delivery."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.filters import MAX_SEARCH_TEXT_LENGTH, DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.timeline import time_of_receipt
from fencepost.errors import ConflictError, NotFoundError, SettingsError
from fencepost.events import check_tenant_id
from fencepost.models import Delivery, Event
from fencepost.operations.context import OperationContext
from fencepost.store.history import deliveries, events
from fencepost.store.history.events import hash_ref, read_refs_by_event
from fencepost.store.history.row_timelines import read_trail_starts
from fencepost.text import check_single_line_text


def get_event(ctx: OperationContext, id_: UUID) -> Event:
    """Return an event. If a source's row with this id was refused, the NotFoundError says so."""
    try:
        return events.get_event(ctx.conn, id_)
    except NotFoundError as error:
        from fencepost.operations.sources import explain_refused_event

        why = explain_refused_event(ctx, str(id_))
        message = f"{error} {why}" if why else str(error)
        raise NotFoundError(message) from None


def replay_one_delivery(ctx: OperationContext, id_: UUID, *, reason: str | None = None) -> Delivery:
    """Send a waiting delivery now, or a finished one again with a new set of attempts."""
    with ctx.audited_transaction("delivery.replay", id_, request_params={"reason": reason}) as (
        conn,
        actor,
    ):
        if ctx.caller.is_customer and deliveries.get_delivery(conn, id_).is_discarded:
            raise ConflictError(f"Delivery {id_} was discarded, so it cannot be sent again.")
        return deliveries.replay_delivery(conn, id_, actor=actor, reason=reason)


def discard_one_delivery(
    ctx: OperationContext, id_: UUID, *, reason: str | None = None
) -> Delivery:
    """Stop trying to send a delivery. Bulk replays skip it from then on."""
    with ctx.audited_transaction("delivery.discard", id_, request_params={"reason": reason}) as (
        conn,
        actor,
    ):
        return deliveries.discard_delivery(conn, id_, actor=actor, reason=reason)


def fill_derived_filter_fields(ctx: OperationContext, scope: DeliveryFilter) -> DeliveryFilter:
    """Fill in the list filter's fields that users cannot set, such as the search text's hashes."""
    as_sent = ctx.settings.conventions.has_custom_header_prefix and any(
        glob.startswith("webhook") for glob in scope.type
    )
    scope = replace(scope, is_bound=ctx.caller.tenant is not None, as_sent=as_sent)
    if scope.q is None:
        return scope
    return replace(scope, ref_hash=hash_ref(ctx.conn, ctx.keyring, scope.q))


def list_delivery_page(
    ctx: OperationContext,
    scope: DeliveryFilter,
    *,
    limit: int,
    after: KeysetPosition | None = None,
    before: KeysetPosition | None = None,
    is_from_end: bool = False,
    is_oldest_first: bool = False,
    replica: Callable[[], Connection[Any]] | None = None,
) -> Page[Delivery]:
    """Return a page of deliveries. See the store's ``list_deliveries``."""
    return deliveries.list_deliveries(
        replica() if replica else ctx.conn,
        scope,
        limit=limit,
        after=after,
        before=before,
        is_from_end=is_from_end,
        is_oldest_first=is_oldest_first,
    )


def reload_and_match_filter(
    ctx: OperationContext, scope: DeliveryFilter, ids: Sequence[UUID]
) -> list[tuple[Delivery, bool]]:
    """Reload deliveries in the order of ``ids``, each with whether it still matches ``scope``."""
    return deliveries.reload_and_match_deliveries(ctx.conn, scope, ids)


def search(
    ctx: OperationContext, text: str, *, tenant: str | None = None
) -> deliveries.SearchResults:
    """Search by reference, id, idempotency key, tenant or name, also by prefix."""
    text = check_single_line_text(text, field="q", max_length=MAX_SEARCH_TEXT_LENGTH)
    tenant = None if tenant is None else check_tenant_id(tenant)
    return deliveries.search_exact_or_prefix(ctx.conn, text, keyring=ctx.keyring, tenant=tenant)


def read_event_references(ctx: OperationContext, rows: Sequence[Delivery]) -> list[tuple[str, ...]]:
    """Return the event references of each delivery. They are empty if no keyring is configured."""
    ids = {row.event_id for row in rows}
    refs: Mapping[UUID, Mapping[str, str]] = {}
    with suppress(SettingsError):
        refs = read_refs_by_event(ctx.conn, keyring=ctx.keyring, event_ids=ids)
    values = {
        id_: events.RefsAndIdempotencyKey.from_refs_and_key(each, None).refs
        for id_, each in refs.items()
        if each
    }
    return [values.get(row.event_id, ()) for row in rows]


def read_times_of_receipt(ctx: OperationContext, rows: Sequence[Delivery]) -> list[datetime]:
    """Return when each delivery was received."""
    starts = read_trail_starts(ctx.conn, [row.id for row in rows])
    return [time_of_receipt(row, starts.get(row.id)) for row in rows]
