"""Lists in parts: cursors read from the query string, and written into the answer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar
from urllib.parse import urlencode

from flask import request

from dashboard.api.answers import Listed
from dashboard.api.parameters import read_window
from dashboard.runtime import runtime
from fencepost.cursors import Cursors, Page, Position
from fencepost.shapes import Listing

Row = TypeVar("Row")
Shape = TypeVar("Shape")


@dataclass(frozen=True, slots=True)
class Positions:
    """Which part of a list is asked for, its cursors opened."""

    limit: int
    after: Position | None
    before: Position | None


def read_positions(scope: str) -> Positions:
    """Read ``limit``, ``after`` and ``before``.

    Args:
        scope: what the list is of: a cursor of another one is refused.

    Raises:
        InvalidInputError: naming the parameter.
    """
    window, cursors = read_window(), Cursors(runtime().secret)
    return Positions(
        window.limit,
        cursors.read(window.after, scope=scope, field="after"),
        cursors.read(window.before, scope=scope, field="before"),
    )


def as_page(page: Page[Row], to_json: Callable[[Row], Shape], *, scope: str) -> Listed[Shape]:
    """Answer with ``{"data", "next", "prev"}``, and the same as Link headers."""
    cursors = Cursors(runtime().secret)
    following = cursors.write(page.next, scope=scope)
    previous = cursors.write(page.prev, scope=scope)
    links = [
        f'<{_address(parameter, cursor)}>; rel="{relation}"'
        for relation, parameter, cursor in (
            ("next", "after", following),
            ("prev", "before", previous),
        )
        if cursor is not None
    ]
    listing: Listing[Shape] = {
        "data": [to_json(row) for row in page.rows],
        "next": following,
        "prev": previous,
    }
    return listing, {"Link": ", ".join(links)} if links else {}


def _address(parameter: str, cursor: str) -> str:
    kept = [
        (name, value)
        for name, value in request.args.items(multi=True)
        if name not in {"after", "before"}
    ]
    return f"{request.script_root}{request.path}?{urlencode([*kept, (parameter, cursor)])}"
