"""What a route answers: its return type says it, to mypy and to the document of the API."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import UnionType
from typing import Any, Literal, TypeAlias, TypeVar, Union, get_args, get_origin, get_type_hints
from urllib.parse import urlencode

from flask import request

from fencepost.dashboard.api.requests import read_window
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import Cursors, Page, Position
from fencepost.shapes import Listing

Shape = TypeVar("Shape")

Headers: TypeAlias = dict[str, str]

Accepted: TypeAlias = tuple[Shape, Literal[202]]
"""It is committed, and what follows from it comes later."""
Created: TypeAlias = tuple[Shape, Literal[201], Headers]
"""It is there, where ``Location`` says."""
Listed: TypeAlias = tuple[Listing[Shape], Headers]
"""A part of a list; ``Link`` says where the next and the previous one are."""
Done: TypeAlias = tuple[Literal[""], Literal[204]]
"""Nothing is left to be shown."""


def location(path: str) -> Headers:
    """Return the ``Location`` header for a path of the API, with the proxy's prefix if any."""
    return {"Location": request.script_root + path}


@dataclass(frozen=True, slots=True)
class Answer:
    """One of the answers of a route that are no problem documents."""

    status: int
    shape: Any
    """A ``TypedDict``; None: no JSON."""


def answers_of(view: Callable[..., Any]) -> Iterator[Answer]:
    """Read a route's return type: a shape, one of the types above, or a union of them."""
    told = get_type_hints(view, include_extras=True)["return"]
    for each in get_args(told) if get_origin(told) in {Union, UnionType} else (told,):
        shape, *others = get_args(each) if get_origin(each) is tuple else (each,)
        statuses = [get_args(other)[0] for other in others if get_origin(other) is Literal]
        is_json = hasattr(get_origin(shape) or shape, "__required_keys__")
        yield Answer(statuses[0] if statuses else 200, shape if is_json else None)


# Lists in parts: cursors read from the query string, and written into the answer.

Row = TypeVar("Row")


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
