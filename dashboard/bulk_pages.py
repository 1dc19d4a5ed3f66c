"""The pages that all bulk actions have: the draft and its question, the start, and the end."""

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
    """Give the bulk action whose id stands in the path; NotFoundError when there is none."""
    return bulk.get(connection(), kind, read_id(id_, kind.thing))


def scope_in_words(found: BulkAction) -> str:
    """Say what it is done to."""
    return in_words(DeliveryFilter.from_json(dict(found.filter)))


def draft(make: Callable[..., BulkAction]) -> BaseResponse:
    """Fix what the form means, count it exactly, and lead to the question."""
    scope = read_scope(request.form)
    with transaction(timeout=PREVIEW_TIMEOUT) as conn:
        found = make(conn, scope, actor=str(g.actor))
    # htmx follows as well, and asks for the fragment of the same page.
    return BaseResponse(status=303, headers={"Location": _url(found)})


def ask(
    found: BulkAction, *, faults: Mapping[str, str] | None, status: int, **more: object
) -> Response:
    """Ask whether a draft is to be started.

    Args:
        found: the draft.
        faults: what was wrong with the form, by field.
        status: of the answer.
        more: ``effect``, what happens to each delivery; ``reasons``, why it cannot happen to the
            others; and what the kind's own templates need.
    """
    return render(
        "bulk/draft.html",
        status=status,
        bulk=found,
        url=_url(found),
        scope_in_words=scope_in_words(found),
        is_expired=found.expires_at <= g.now,
        faults=faults,
        given=request.form,
        confirm_from=CONFIRM_FROM,
        **more,
    )


def start(
    kind: type[B], id_: str, begin: Callable[..., B], show: Callable[..., Response]
) -> BaseResponse:
    """Start a draft: what it is done to is the draft's scope, whatever the form says.

    Args:
        kind: of bulk action.
        id_: as it stands in the path.
        begin: called with a connection, the draft, and ``actor``, ``reason`` and ``confirm``.
        show: gives the page again, with ``faults`` by field and the ``status`` of the answer.
    """
    typed = read_typed(request.form.get("confirm", ""))
    found, reason = find(kind, id_), request.form.get("reason")
    try:
        check_typed(found.eligible, typed)
        with acting(
            f"{kind.thing}.start", found.id, asked={"reason": reason}, timeout=PREVIEW_TIMEOUT
        ) as (conn, actor):
            begin(conn, found, actor=actor, reason=reason, confirm=typed)
    except InvalidInputError as error:
        return show(found, faults={error.field: str(error)}, status=422)
    except ConflictError:
        found = find(kind, id_)
        if found.state != "DRAFT":
            raise
        return show(found, status=409)  # it has expired, or can be done to nothing
    return go(_url(found))


def confirm_cancel(kind: type[BulkAction], id_: str) -> Response:
    """Ask before a bulk action is ended."""
    found = find(kind, id_)
    return render("bulk/cancel.html", bulk=found, url=_url(found))


def move(kind: type[BulkAction], id_: str, verb: bulk.Move) -> BaseResponse:
    """Pause it, go on with it, or end it."""
    wanted = read_id(id_, kind.thing)
    with acting(f"{kind.thing}.{verb}", wanted) as (conn, actor):
        found = bulk.move(conn, kind, wanted, verb, actor=actor)
    # A draft that was dropped has no page worth going to.
    return go(url_for("dlq.index") if found.started_at is None else _url(found))


def _url(found: BulkAction) -> str:
    ids: dict[str, Any] = {f"{found.thing}_id": found.id}
    return url_for(f"{found.thing}s.show", **ids)
