"""Finding deliveries and events on any node, and replaying or discarding a single delivery."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import chain
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.filters import MAX_SEARCH_TEXT_LENGTH, DeliveryFilter
from fencepost.deliveries.merging import merge_node_pages
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.deliveries.timeline import time_of_receipt
from fencepost.errors import ConflictError, NotFoundError, SettingsError
from fencepost.events import check_tenant_id
from fencepost.models import Delivery
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import Node
from fencepost.store.history import deliveries
from fencepost.store.history.events import (
    RefsAndIdempotencyKey,
    get_event,
    hash_ref,
    read_refs_and_idempotency_keys,
)
from fencepost.store.history.row_timelines import read_trail_starts
from fencepost.text import check_single_line_text


def switch_to_delivery_node(ctx: OperationContext, id_: UUID) -> UUID:
    """Switch to the node that has a delivery, and return ``id_``. Raises NodeUnreachableError."""
    ctx.switch_to_node(ctx.find_node_where(lambda conn: deliveries.get_delivery(conn, id_)))
    return id_


def switch_to_event_node(ctx: OperationContext, id_: UUID) -> UUID:
    """Switch to the node that has an event, and return ``id_``.

    Raises NodeUnreachableError or NotFoundError. If a source's row with this id was refused, the
    message says so.
    """
    ctx.switch_to_node(ctx.find_node_where(lambda conn: get_event(conn, id_)))
    try:
        get_event(ctx.conn, id_)
    except NotFoundError as error:
        from fencepost.operations.sources import explain_refused_event

        why = explain_refused_event(ctx, str(id_))
        message = f"{error} {why}" if why else str(error)
        raise NotFoundError(message) from None
    return id_


def replay_one_delivery(ctx: OperationContext, id_: UUID, *, reason: str | None = None) -> Delivery:
    """Send a waiting delivery now, or a finished one again with a new set of attempts."""
    switch_to_delivery_node(ctx, id_)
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
    switch_to_delivery_node(ctx, id_)
    with ctx.audited_transaction("delivery.discard", id_, request_params={"reason": reason}) as (
        conn,
        actor,
    ):
        return deliveries.discard_delivery(conn, id_, actor=actor, reason=reason)


def nodes_for_list_filter(ctx: OperationContext, scope: DeliveryFilter) -> Sequence[Node]:
    """Return the nodes that may have deliveries that match a list filter."""
    sole_tenant = scope.tenant[0] if len(scope.tenant) == 1 else None
    return ctx.nodes_to_query(sole_tenant)


def fill_derived_filter_fields(ctx: OperationContext, scope: DeliveryFilter) -> DeliveryFilter:
    """Fill in the list filter's fields that users cannot set, such as the search text's hashes."""
    as_sent = ctx.settings.conventions.has_custom_header_prefix and any(
        glob.startswith("webhook") for glob in scope.type
    )
    scope = replace(scope, is_bound=ctx.caller.tenant is not None, as_sent=as_sent)
    if (id_ := scope.incident) and ctx.nodes_to_query():
        from fencepost.store.health.incidents import find_incident

        found = ctx.run_on_each_node(lambda conn: find_incident(conn, id_))
        scope = replace(scope, incident_span=next((each.span for each in found if each), None))
    if (text := scope.q) is None:
        return scope
    hashes = ctx.run_on_each_node(
        lambda conn: hash_ref(conn, ctx.keyring, text), nodes_for_list_filter(ctx, scope)
    )
    return replace(scope, ref_hash=tuple(sorted(set().union(*hashes))))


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
    """Return a page of the deliveries of all nodes. See the store's ``list_deliveries``."""
    pages = ctx.run_on_each_node(
        lambda conn: deliveries.list_deliveries(
            replica() if replica else conn,
            scope,
            limit=limit,
            after=after,
            before=before,
            is_from_end=is_from_end,
            is_oldest_first=is_oldest_first,
        ),
        nodes_for_list_filter(ctx, scope),
    )
    return merge_node_pages(
        pages,
        scope.sort_key_of,
        limit=limit,
        is_backwards=before is not None or is_from_end,
        is_oldest_first=is_oldest_first,
    )


def reload_and_match_filter(
    ctx: OperationContext, scope: DeliveryFilter, ids: Sequence[UUID]
) -> list[tuple[Delivery, bool]]:
    """Reload deliveries in the order of ``ids``, each with whether it still matches ``scope``."""
    rows_by_node = ctx.run_on_each_node(
        lambda conn: deliveries.reload_and_match_deliveries(conn, scope, ids),
        nodes_for_list_filter(ctx, scope),
    )
    oldest_first = sorted(chain(*rows_by_node), key=lambda pair: pair[0].seq)
    latest = {pair[0].id: pair for pair in oldest_first}
    return [latest[id_] for id_ in ids if id_ in latest]


def search_all_nodes(
    ctx: OperationContext, text: str, *, tenant: str | None = None
) -> deliveries.SearchResults:
    """Search all nodes by reference, id, idempotency key, tenant or name, also by prefix."""
    text = check_single_line_text(text, field="q", max_length=MAX_SEARCH_TEXT_LENGTH)
    tenant = None if tenant is None else check_tenant_id(tenant)
    results = ctx.run_on_each_node(
        lambda conn: deliveries.search_exact_or_prefix(
            conn, text, keyring=ctx.keyring, tenant=tenant
        ),
        ctx.nodes_to_query(tenant),
    )
    return deliveries.merge_search_results(results)


def read_event_references(
    ctx: OperationContext, scope: DeliveryFilter, rows: Sequence[Delivery]
) -> list[tuple[str, ...]]:
    """Return the event references of each delivery. They are empty if no keyring is configured."""
    ids = {row.event_id for row in rows}
    identifiers = dict[UUID, RefsAndIdempotencyKey]()
    with suppress(SettingsError):
        read = partial(read_refs_and_idempotency_keys, keyring=ctx.keyring, event_ids=ids)
        for node_identifiers in ctx.run_on_each_node(read, nodes_for_list_filter(ctx, scope)):
            identifiers |= node_identifiers
    return [identifiers.get(row.event_id, RefsAndIdempotencyKey()).refs for row in rows]


def read_times_of_receipt(
    ctx: OperationContext, scope: DeliveryFilter, rows: Sequence[Delivery]
) -> list[datetime]:
    """Return when each delivery was received."""
    read = partial(read_trail_starts, ids=[row.id for row in rows])
    starts = dict[UUID, datetime]()
    for node_starts in ctx.run_on_each_node(read, nodes_for_list_filter(ctx, scope)):
        starts |= node_starts
    return [time_of_receipt(row, starts.get(row.id)) for row in rows]
