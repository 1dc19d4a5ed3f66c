"""Response types and pagination. A view's return type also defines its OpenAPI responses."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints
from urllib.parse import urlencode

from flask import request

from fencepost.dashboard.api.requests import read_pagination_parameters
from fencepost.dashboard.runtime import process_services
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.shapes import MAX_LIMIT, Listing

type ResponseHeaders = dict[str, str]

type AcceptedResponse[JsonBodyT] = tuple[JsonBodyT, Literal[202]]
type CreatedResponse[JsonBodyT] = tuple[JsonBodyT, Literal[201], ResponseHeaders]
type ListResponse[JsonBodyT] = tuple[Listing[JsonBodyT], ResponseHeaders]
type NoContentResponse = tuple[Literal[""], Literal[204]]


def location_header(path: str) -> ResponseHeaders:
    """Return the ``Location`` header for a path of the API, with the proxy's prefix if any."""
    return {"Location": request.script_root + path}


@dataclass(frozen=True, slots=True)
class DeclaredSuccessResponse:
    """A route's successful response."""

    status: int
    shape: Any  # a TypedDict, or None if the body is not JSON


def responses_from_return_type(view: Callable[..., Any]) -> Iterator[DeclaredSuccessResponse]:
    """Yield the status and body shape of each response that a view's return annotation allows."""
    annotation = get_type_hints(view, include_extras=True)["return"]
    alternatives = get_args(annotation) if get_origin(annotation) is Union else (annotation,)
    for alternative in map(_expand_alias, alternatives):
        shape, *others = (
            get_args(alternative) if get_origin(alternative) is tuple else (alternative,)
        )
        statuses = [get_args(other)[0] for other in others if get_origin(other) is Literal]
        is_json = hasattr(get_origin(shape) or shape, "__required_keys__")
        status = statuses[0] if statuses else 200
        yield DeclaredSuccessResponse(status, shape if is_json else None)


def _expand_alias(annotation: Any) -> Any:  # noqa: ANN401 - a type expression
    """Return what one of the aliases above stands for, with its argument filled in."""
    value = getattr(annotation, "__value__", None)
    if value is None:
        return annotation
    return value[get_args(annotation)] if get_args(annotation) else value


# Pagination


@dataclass(frozen=True, slots=True)
class DecodedPaginationParams:
    """Pagination parameters, with the cursors decoded."""

    limit: int
    after: KeysetPosition | None
    before: KeysetPosition | None


def decode_pagination_cursors(scope: str, max_limit: int = MAX_LIMIT) -> DecodedPaginationParams:
    """Read the pagination parameters, rejecting cursors issued for another ``scope``."""
    window = read_pagination_parameters(max_limit)
    cursors = process_services().cursor_codec()
    return DecodedPaginationParams(
        window.limit,
        cursors.decode(window.after, scope=scope, field="after"),
        cursors.decode(window.before, scope=scope, field="before"),
    )


def paginated_response[RowT, JsonBodyT](
    page: Page[RowT], to_json: Callable[[RowT], JsonBodyT], *, scope: str
) -> ListResponse[JsonBodyT]:
    """Return ``{"data", "next", "prev"}`` and the matching ``Link`` header."""
    cursors = process_services().cursor_codec()
    next_cursor = cursors.encode(page.next, scope=scope)
    prev_cursor = cursors.encode(page.prev, scope=scope)
    pages = (("next", "after", next_cursor), ("prev", "before", prev_cursor))
    links = [
        f'<{_url_with_cursor(name, cursor)}>; rel="{rel}"' for rel, name, cursor in pages if cursor
    ]
    data = [to_json(row) for row in page.rows]
    headers = {"Link": ", ".join(links)} if links else {}
    return {"data": data, "next": next_cursor, "prev": prev_cursor}, headers


def _url_with_cursor(parameter: str, cursor: str) -> str:
    other_params = [
        pair for pair in request.args.items(multi=True) if pair[0] not in {"after", "before"}
    ]
    return f"{request.script_root}{request.path}?{urlencode([*other_params, (parameter, cursor)])}"
