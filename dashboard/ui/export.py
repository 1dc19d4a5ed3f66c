"""Exporting deliveries as CSV."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from flask import Response, stream_with_context

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.db.database import (
    StatementTimeoutError,
    current_request_connection,
    request_transaction,
)
from fencepost.dashboard.db.models import db
from fencepost.dashboard.runtime import process_services
from fencepost.dashboard.ui.names import any_tenant_exists, subscription_names_by_id
from fencepost.dashboard.ui.presentation import format_time_to_millisecond
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.models import Delivery
from fencepost.spreadsheets import BYTE_ORDER_MARK, format_csv_lines
from fencepost.store.history import deliveries
from fencepost.store.lists import resolve_relative_times

MAX_EXPORT_ROWS: Final = 100_000  # per CSV file; spreadsheets struggle with more
EXPORT_BATCH_ROWS: Final = 1_000  # rows per export query, about 10 ms
# If counting an export's rows takes longer than this, the CSV file's name omits the total.
_EXPORT_COUNT_TIMEOUT: Final = "500 ms"
_UNREACHABLE_COUNT_CAP: Final = 2**62
_CSV_COLUMNS: Final = (
    "delivery_id", "event_id", "event_type", "subscription_id", "subscription", "state", "attempts",
    "last_status", "last_error", "dead_reason", "received_at", "entered_dlq_at", "tenant",
)  # fmt: skip


def export_deliveries_as_csv(scope: DeliveryFilter, *, name: str) -> Response:
    """Stream the matching deliveries as CSV. The file name says if the export is incomplete."""
    scope = resolve_relative_times(current_request_connection(), scope)
    total = _count_matches_exactly(scope)
    if total is None or total > MAX_EXPORT_ROWS:
        name += f"-first-{MAX_EXPORT_ROWS}"
        if total is not None:
            name += f"-of-{total}"
    # Read the first batch before streaming starts, so that a failure still gets an error page.
    first_batch = _read_export_batch(scope, None)
    return csv_download_response(
        stream_with_context(_stream_csv_chunks(scope, first_batch)), name=name
    )


def csv_download_response(parts: Iterable[str], *, name: str) -> Response:
    """Return chunks from ``format_csv_lines`` as a download called ``<name>.csv``."""
    response = Response(chain([BYTE_ORDER_MARK], parts), content_type="text/csv; charset=utf-8")
    response.headers["Content-Disposition"] = f'attachment; filename="{name}.csv"'
    response.headers["Cache-Control"] = "no-store"
    return response


def _count_matches_exactly(scope: DeliveryFilter) -> int | None:
    """Return the exact count, or None if counting takes too long."""
    try:
        with request_transaction(
            timeout=_EXPORT_COUNT_TIMEOUT, conn=process_services().replica.connection()
        ) as conn:
            return deliveries.count_deliveries_up_to_cap(conn, scope, _UNREACHABLE_COUNT_CAP)
    except StatementTimeoutError:
        return None


def _read_export_batch(scope: DeliveryFilter, after: KeysetPosition | None) -> Page[Delivery]:
    return ops.deliveries.list_delivery_page(
        ctx,
        scope,
        limit=EXPORT_BATCH_ROWS,
        after=after,
        replica=process_services().replica.connection,
    )


def _stream_csv_chunks(scope: DeliveryFilter, page: Page[Delivery]) -> Iterator[str]:
    all_but_tenant = slice(-1)
    columns = slice(None) if any_tenant_exists() else all_but_tenant
    db.session.remove()
    yield format_csv_lines([(*_CSV_COLUMNS[columns], "references")])
    rows_left = MAX_EXPORT_ROWS
    while True:
        names = subscription_names_by_id({row.subscription_id for row in page.rows})
        references = ops.deliveries.read_event_references(ctx, page.rows)
        receipts = ops.deliveries.read_times_of_receipt(ctx, page.rows)
        db.session.remove()  # release the connection while the client downloads
        yield format_csv_lines(
            [
                row.id, row.event_id, row.event_type, row.subscription_id,
                names.get(row.subscription_id, ""), row.current_state, row.attempt_count,
                row.last_status, row.last_error, row.dead_reason,
                format_time_to_millisecond(received_at),
                row.dead_at and format_time_to_millisecond(row.dead_at), row.tenant,
            ][columns] + [", ".join(refs)]
            for row, refs, received_at in zip(
                page.rows[:rows_left], references, receipts, strict=False
            )
        )  # fmt: skip
        rows_left -= len(page.rows)
        if page.next is None or rows_left <= 0:
            return
        page = _read_export_batch(scope, page.next)
