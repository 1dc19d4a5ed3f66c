"""The audit log of all nodes.

Each node numbers its own entries, and no index has their times. So the nodes are read in the order
of their ids and interleaved by time, and a fleet's cursor holds one id for each node.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any, Final

from psycopg import Connection

from fencepost.deliveries.filters import ActionFilter, Page, Position
from fencepost.errors import InvalidInputError
from fencepost.models import Action
from fencepost.operations.context import Context
from fencepost.store.fleet import Node
from fencepost.store.history.audit import list_actions

_TOP: Final = 2**63 - 1  # the cut of a node that a cursor does not know


@dataclass(frozen=True, slots=True)
class Logged:
    """An entry. ``node`` is None on a single database, and for a bound caller."""

    row: Action
    node: str | None = None


def list_logged(
    ctx: Context,
    scope: ActionFilter,
    *,
    limit: int = 50,
    after: Position | None = None,
    before: Position | None = None,
) -> Page[Logged]:
    """Return a page of entries, newest first. Raises InvalidInputError."""
    nodes = ctx.fleet.nodes  # also for a tenant, whose edits are logged on the owner
    cursor = before or after
    if cursor is not None and isinstance(cursor.id, str) != bool(nodes):
        field = "before" if before else "after"
        raise InvalidInputError(field, f"nodes have joined or left since; leave {field} out")
    if not nodes:
        page = list_actions(ctx.conn, scope, limit=limit, after=after, before=before)
        return Page([_show(ctx, row) for row in page.rows], page.next, page.prev)
    cuts = _read_cuts(cursor)

    def read(conn: Connection[Any]) -> tuple[Node, Page[Action]]:
        node = ctx.node or nodes[0]
        cut = cuts.get(_tag(node), _TOP)
        side = {"before": Position(cut - 1)} if before else {"after": Position(cut)}
        return node, list_actions(conn, scope, limit=limit, **side)

    return _merge(ctx, dict(ctx.each(read, nodes)), cursor, limit=limit, is_backwards=bool(before))


def _show(ctx: Context, row: Action, node: str | None = None) -> Logged:
    """Number a tenant's entries by their microsecond. The ids count everybody's."""
    if ctx.caller.tenant is None:
        return Logged(row, node)
    return Logged(replace(row, id=round(row.created_at.timestamp() * 1e6)))


def _merge(
    ctx: Context,
    pages: Mapping[Node, Page[Action]],
    cursor: Position | None,
    *,
    limit: int,
    is_backwards: bool,
) -> Page[Logged]:
    """Take the entries nearest to the cursor, and move each node's cut past those taken."""
    step = -1 if is_backwards else 1
    streams = [[(row, node) for row in page.rows[::step]] for node, page in pages.items()]
    merged = heapq.merge(
        *streams, key=lambda each: (each[0].created_at, each[1].name), reverse=not is_backwards
    )
    taken = list(islice(merged, limit))
    cuts = _read_cuts(cursor)
    if cursor is None:  # what is logged from now on comes before the first page
        cuts = {_tag(node): page.rows[0].id + 1 if page.rows else 0 for node, page in pages.items()}
    cuts |= {_tag(node): row.id + is_backwards for row, node in taken}
    has_more = sum(map(len, streams)) > limit or any(
        page.prev if is_backwards else page.next for page in pages.values()
    )
    onwards = Position(" ".join(f"{tag}:{cut}" for tag, cut in cuts.items())) if has_more else None
    rows = [_show(ctx, row, node.name) for row, node in taken]
    return Page(rows[::step], *(onwards, cursor if taken else None)[::step])


def _read_cuts(cursor: Position | None) -> dict[str, int]:
    """Return for each node the lowest id on the newer side of a cursor."""
    pairs = (each.split(":") for each in str(cursor.id).split()) if cursor else ()
    return {tag: int(cut) for tag, cut in pairs}


def _tag(node: Node) -> str:
    return node.id.hex[-6:]  # not its name, because customers can decode a cursor
