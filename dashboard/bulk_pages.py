"""View logic shared by bulk replays and discards: draft, confirm, start and cancel."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from flask import Response, g, request, url_for
from werkzeug.wrappers import Response as BaseResponse

from fencepost.dashboard.acting import acting
from fencepost.dashboard.database import PREVIEW_TIMEOUT, connection, transaction
from fencepost.dashboard.filters import CONFIRM_FROM, check_typed, in_words, read_scope, read_typed
from fencepost.dashboard.htmx import go, render
from fencepost.dashboard.names import read_id
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.models import BulkAction
from fencepost.errors import ConflictError, InvalidInputError
from fencepost.store import bulk

B = TypeVar("B", bound=BulkAction)


def find(kind: type[B], id_: str) -> B:
    """Return the bulk action with the id from the URL, or raise NotFoundError."""
    return bulk.get(connection(), kind, read_id(id_, kind.thing))


def scope_in_words(action: BulkAction) -> str:
    """Describe which deliveries a bulk action covers."""
    return in_words(DeliveryFilter.from_json(dict(action.filter)))


def draft(make: Callable[..., BulkAction]) -> BaseResponse:
    """Create a draft from the submitted form and redirect to its confirmation page."""
    scope = read_scope(request.form)
    with transaction(timeout=PREVIEW_TIMEOUT) as conn:
        action = make(conn, scope, actor=str(g.actor))
    # htmx follows the redirect too, and gets the dialog fragment.
    return BaseResponse(status=303, headers={"Location": _url(action)})


def ask(
    action: BulkAction, *, faults: Mapping[str, str] | None, status: int, **more: object
) -> Response:
    """Render a draft's confirmation form.

    ``more`` must include ``effect`` (what happens to a delivery) and ``reasons`` (for skips).
    """
    return render(
        "bulk/draft.html",
        status=status,
        bulk=action,
        url=_url(action),
        scope_in_words=scope_in_words(action),
        is_expired=action.expires_at <= g.now,
        faults=faults,
        given=request.form,
        confirm_from=CONFIRM_FROM,
        **more,
    )


def start(
    kind: type[B], id_: str, begin: Callable[..., B], show: Callable[..., Response]
) -> BaseResponse:
    """Start a draft by calling ``begin``, or render its form again with ``show`` on an error.

    The scope always comes from the draft, never from the form.
    """
    typed = read_typed(request.form.get("confirm", ""))
    action, reason = find(kind, id_), request.form.get("reason")
    try:
        check_typed(action.eligible, typed)
        with acting(
            f"{kind.thing}.start", action.id, asked={"reason": reason}, timeout=PREVIEW_TIMEOUT
        ) as (conn, actor):
            begin(conn, action, actor=actor, reason=reason, confirm=typed)
    except InvalidInputError as error:
        return show(action, faults={error.field: str(error)}, status=422)
    except ConflictError:
        action = find(kind, id_)
        if action.state != "DRAFT":
            raise
        return show(action, status=409)  # expired, or nothing is eligible
    return go(_url(action))


def confirm_cancel(kind: type[BulkAction], id_: str) -> Response:
    """Ask for confirmation before cancelling a bulk action."""
    action = find(kind, id_)
    return render("bulk/cancel.html", bulk=action, url=_url(action))


def move(kind: type[BulkAction], id_: str, verb: bulk.Move) -> BaseResponse:
    """Pause, resume or cancel a bulk action."""
    action_id = read_id(id_, kind.thing)
    with acting(f"{kind.thing}.{verb}", action_id) as (conn, actor):
        action = bulk.move(conn, kind, action_id, verb, actor=actor)
    # A cancelled draft has no progress to show.
    return go(url_for("dlq.index") if action.started_at is None else _url(action))


def _url(action: BulkAction) -> str:
    ids: dict[str, Any] = {f"{action.thing}_id": action.id}
    return url_for(f"{action.thing}s.show", **ids)
