"""Merging the pages that the nodes of a fleet return for the same cursor."""

import operator
from collections.abc import Callable, Sequence
from typing import Any

from fencepost.deliveries.pagination import KeysetPosition, Page


def merge_node_pages[RowT](
    pages: Sequence[Page[RowT]],
    position: Callable[[RowT], KeysetPosition],
    *,
    limit: int,
    is_backwards: bool = False,
    is_oldest_first: bool = False,
) -> Page[RowT]:
    """Return the page that one database with all of these rows would return.

    ``is_backwards`` means that the pages were read with ``before``, or from the end. The result
    ends at the earliest point where any node stopped reading, because that node may have more rows
    after it. If several pages have a row with the same id, the first page's row is kept.
    """
    if len(pages) == 1:
        return pages[0]
    if is_backwards:
        reversed_pages = [_reverse_page(page) for page in pages]
        return _reverse_page(
            _merge_pages_forward(reversed_pages, position, limit, is_descending=is_oldest_first)
        )
    return _merge_pages_forward(pages, position, limit, is_descending=not is_oldest_first)


def _reverse_page[RowT](page: Page[RowT]) -> Page[RowT]:
    return Page(page.rows[::-1], page.prev, page.next)


def _merge_pages_forward[RowT](
    pages: Sequence[Page[RowT]],
    position: Callable[[RowT], KeysetPosition],
    limit: int,
    *,
    is_descending: bool,
) -> Page[RowT]:
    stops = [page.next for page in pages if page.next is not None]
    earliest = max if is_descending else min
    stop = earliest(stops, key=_position_sort_key, default=None)
    row_by_id = {position(row).id: row for page in reversed(pages) for row in page.rows}
    rows = sorted(
        row_by_id.values(), key=lambda row: _position_sort_key(position(row)), reverse=is_descending
    )
    if stop is not None:
        is_before = operator.ge if is_descending else operator.le
        rows = [
            row
            for row in rows
            if is_before(_position_sort_key(position(row)), _position_sort_key(stop))
        ]
    if len(rows) > limit:
        rows = rows[:limit]
        stop = position(rows[-1])
    has_previous = rows and any(page.prev for page in pages)
    previous = position(rows[0]) if has_previous else None
    return Page(rows, stop, previous)


def _position_sort_key(position: KeysetPosition) -> tuple[Any, ...]:
    return position.at, position.id
