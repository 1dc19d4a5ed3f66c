"""Reading the audit log across all nodes.

Each node numbers its own entries, and their times are not indexed. So each node is read in id order
and the results are merged by time. A fleet's cursor holds one id per node, its "cut".
"""

import heapq
from collections.abc import Mapping
from itertools import islice
from typing import Any, Final

from psycopg import Connection

from fencepost.deliveries.filters import AuditLogFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.models import AuditEntry
from fencepost.operations.context import OperationContext
from fencepost.store.fleet import Node
from fencepost.store.history.audit import list_actions

# Stands in for the entry id of a node that the page cursor does not list, so that this node is read
# from its newest entry.
_MAX_AUDIT_ENTRY_ID: Final = 2**63 - 1


def list_entries_of_all_nodes(
    ctx: OperationContext,
    scope: AuditLogFilter,
    cursor: KeysetPosition | None,
    *,
    limit: int,
    is_backwards: bool,
) -> Page[tuple[AuditEntry, str]]:
    """Return a page of entries, each with its node's name."""
    # Read all nodes even for a single tenant, because its edits are logged on the owner node.
    nodes = ctx.fleet.nodes
    cuts = _decode_fleet_cursor(cursor)

    def read_node_page(conn: Connection[Any]) -> tuple[Node, Page[AuditEntry]]:
        node = ctx.current_node or nodes[0]
        cut = cuts.get(_short_node_id(node), _MAX_AUDIT_ENTRY_ID)
        cursor_argument = (
            {"before": KeysetPosition(cut - 1)} if is_backwards else {"after": KeysetPosition(cut)}
        )
        return node, list_actions(conn, scope, limit=limit, **cursor_argument)

    return _merge_node_pages(
        dict(ctx.run_on_each_node(read_node_page, nodes)),
        cursor,
        limit=limit,
        is_backwards=is_backwards,
    )


def _merge_node_pages(
    pages: Mapping[Node, Page[AuditEntry]],
    cursor: KeysetPosition | None,
    *,
    limit: int,
    is_backwards: bool,
) -> Page[tuple[AuditEntry, str]]:
    """Merge the nodes' pages by time, and advance each node's cursor id past the entries used."""
    step = -1 if is_backwards else 1
    streams = [[(row, node) for row in page.rows[::step]] for node, page in pages.items()]
    merged = heapq.merge(
        *streams, key=lambda each: (each[0].created_at, each[1].name), reverse=not is_backwards
    )
    entries = list(islice(merged, limit))
    cuts = _decode_fleet_cursor(cursor) if cursor else _cuts_above_newest_entries(pages)
    for row, node in entries:
        cuts[_short_node_id(node)] = row.id + 1 if is_backwards else row.id
    node_cursors = (page.prev if is_backwards else page.next for page in pages.values())
    has_more = sum(map(len, streams)) > limit or any(node_cursors)
    onward_cursor = _encode_fleet_cursor(cuts) if has_more else None
    rows = [(row, node.name) for row, node in entries]
    return_cursor = cursor if entries else None
    if is_backwards:
        return Page(rows[::-1], next=return_cursor, prev=onward_cursor)
    return Page(rows, next=onward_cursor, prev=return_cursor)


def _cuts_above_newest_entries(pages: Mapping[Node, Page[AuditEntry]]) -> dict[str, int]:
    """Return the first page's cursor ids, which keep entries logged later off following pages."""
    return {
        _short_node_id(node): page.rows[0].id + 1 if page.rows else 0
        for node, page in pages.items()
    }


def _encode_fleet_cursor(cuts: Mapping[str, int]) -> KeysetPosition:
    return KeysetPosition(" ".join(f"{tag}:{cut}" for tag, cut in cuts.items()))


def _decode_fleet_cursor(cursor: KeysetPosition | None) -> dict[str, int]:
    """Parse a fleet's cursor: for each node, the lowest entry id that is newer than the cursor."""
    pairs = (each.split(":") for each in str(cursor.id).split()) if cursor else ()
    return {tag: int(cut) for tag, cut in pairs}


def _short_node_id(node: Node) -> str:
    return node.id.hex[-6:]  # not the node's name, because customers can decode a cursor
