"""The portal's event log: a line for each delivery, and for each event that had none."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, Final, cast
from uuid import UUID

from flask import g, request, url_for

from fencepost import operations as ops
from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import runtime
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.filters import dead_letters
from fencepost.dashboard.ui.names import names_of, one_of
from fencepost.dashboard.ui.presentation import Look
from fencepost.dashboard.ui.rows import Rows
from fencepost.deliveries import filters
from fencepost.deliveries.filters import DeliveryFilter, Page, Position
from fencepost.deliveries.states import HELD, State
from fencepost.models import Delivery, Routing
from fencepost.store.history.event_log import EventFilter, LoggedEvent
from fencepost.store.history.events import Label

SHOWS: Final = {"all": "All", "retrying": "Retrying", "failed": "Failed"}
ROWS: Final = 25
SHORT: Final = 8  # rows in the short log below the portal's list of endpoints
_SCOPES: Final = {
    "retrying": DeliveryFilter(state=(State.RETRIED,), min_attempts=1),
    "failed": dead_letters(DeliveryFilter()),
}


@dataclass(frozen=True, slots=True)
class Line:
    """A line of the log: an event and one endpoint, or an event that went to no endpoint."""

    event_id: UUID
    event_type: str
    label: str
    at: datetime
    look: Look
    says: str
    subscription_id: UUID | None = None
    delivery: Delivery | None = None


def read_log(limit: int = ROWS, *, is_paged: bool = True) -> dict[str, Any]:
    """Load the template context of the log that this request asks for.

    A refresh lists only what existed when the page was loaded, so that no line moves.
    """
    show = one_of("show", tuple(SHOWS))
    q = filters.text("q", request.args.get("q", "").strip() or None)
    cursors = runtime().cursors()
    scope = f"log {show} {q}"
    cursor = (request.args.get("after") or None) if is_paged else None
    after = cursors.read(cursor, scope=scope, field="after")
    until = _loaded_at()
    lines, onwards = _read(show, q, limit, after, until)
    has_news = until is not None and not after and _has_lines_since(until, show, q)
    params: dict[str, Any] = {"show": None if show == "all" else show, "q": q}
    pinned = presentation.rfc3339(until or g.now) if lines else None
    following = cursors.write(onwards, scope=scope)
    return {
        "shows": SHOWS,
        "show": show,
        "q": q,
        "lines": lines,
        "names": names_of({line.subscription_id for line in lines if line.subscription_id}),
        "has_news": has_news,
        "has_failed": any(line.look.tone == "bad" for line in lines),
        "newest": url_for("events.index", **params) if after else None,
        "older": following and url_for("events.index", **params, after=following),
        "log_params": params,
        "log_url": url_for(
            "events.log_region", **params, after=cursor, loaded=pinned,
            short=None if limit == ROWS else 1,
        ),
    }  # fmt: skip


def _loaded_at() -> datetime | None:
    """Return when the page that is being refreshed was loaded."""
    loaded = filters.moment("loaded", request.args.get("loaded") or None)
    return loaded if isinstance(loaded, datetime) else None


def _has_lines_since(since: datetime, show: str, q: str | None) -> bool:
    newest, _ = _read(show, q, 1, None, None)
    return any(line.at >= since for line in newest)


def _read(
    show: str, q: str | None, limit: int, after: Position | None, until: datetime | None
) -> tuple[list[Line], Position | None]:
    page: Page[Any]
    if show == "all":
        page = ops.event_log.list_page(ctx, EventFilter(q=q, until=until), limit=limit, after=after)
        return lines_of(page.rows), page.next
    scope = ops.deliveries.for_caller(ctx, replace(_SCOPES[show], q=q, until=until))
    page = ops.deliveries.list_page(ctx, scope, limit=limit, after=after)
    return list(_lines_of_deliveries(page.rows, is_by_entry=show == "failed").values()), page.next


def lines_of(events: Sequence[LoggedEvent]) -> list[Line]:
    """Return the lines of these events."""
    sent = _lines_of_deliveries([each for logged in events for each in logged.deliveries])
    return [line for logged in events for line in _lines_of_one(logged, sent)]


def _lines_of_one(logged: LoggedEvent, sent: Mapping[UUID, Line]) -> Iterator[Line]:
    event = logged.event
    label = Label.of(logged.refs, event.idempotency_key).text
    look = presentation.PENDING if logged.routing is Routing.PENDING else presentation.NOT_SENT
    line = Line(event.id, event.event_type, label, event.created_at, look, logged.routing.why or "")
    yield from (replace(sent[each.id], at=event.created_at) for each in logged.deliveries)
    for each in logged.filtered:
        says = f"Filtered out: {each.condition} is false"
        yield replace(line, says=says, subscription_id=each.subscription_id)
    if not (logged.deliveries or logged.filtered):
        yield line


def _lines_of_deliveries(
    deliveries: Sequence[Delivery], *, is_by_entry: bool = False
) -> dict[UUID, Line]:
    rows = Rows.of(deliveries, ctx.nodes(g.actor.tenant)) if deliveries else ()
    return {
        one.id: Line(
            one.event_id,
            one.event_type,
            label.text,
            cast("datetime", one.dead_at) if is_by_entry else one.created_at,
            presentation.status(one),
            outcome
            if one.last_status and one.current_state not in HELD
            else presentation.result(one),
            one.subscription_id,
            one,
        )
        for one, label, _, outcome, _ in rows
    }
