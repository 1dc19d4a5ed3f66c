"""``/audit``: what people and tokens did, and what they were refused."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

from flask import Blueprint, Response, request, url_for

from fencepost.dashboard.auth import requires
from fencepost.dashboard.database import connection
from fencepost.dashboard.filters import WINDOWS
from fencepost.dashboard.htmx import render_list
from fencepost.dashboard.layout import rows_per_page
from fencepost.dashboard.names import names_of
from fencepost.dashboard.runtime import runtime
from fencepost.deliveries.filters import OUTCOMES, ActionFilter, Cursors, DeliveryFilter, parse_id
from fencepost.deliveries.models import Action
from fencepost.errors import InvalidInputError
from fencepost.store.audit import list_actions

blueprint = Blueprint("audit", __name__)

_PAGES: Final = {
    "delivery": ("deliveries.show", "delivery_id"),
    "deliveries": ("deliveries.show", "delivery_id"),
    "replay": ("replays.show", "replay_id"),
    "replays": ("replays.show", "replay_id"),
    "subscription": ("subscriptions.show", "subscription_id"),
    "subscriptions": ("subscriptions.show", "subscription_id"),
    "discard": ("discards.show", "discard_id"),
    "discards": ("discards.show", "discard_id"),
    "event": ("events.show", "event_id"),
    "events": ("events.show", "event_id"),
    "user": ("people.show", "user_id"),
}
"""By the subject of an act."""


@blueprint.get("/audit")
@requires("viewer")
def index() -> Response:
    """List acts, the newest first."""
    scope = ActionFilter.from_params(request.args.to_dict(flat=False), known_only=True)
    cursors, mark = Cursors(runtime().secret), scope.fingerprint()
    after, before = request.args.get("after"), request.args.get("before")
    if after and before:
        raise InvalidInputError("before", "give either after or before")
    page = list_actions(
        connection(),
        scope,
        limit=rows_per_page(),
        after=cursors.read(after or None, scope=mark, field="after"),
        before=cursors.read(before or None, scope=mark, field="before"),
    )
    chosen: dict[str, Any] = dict(scope.to_params())
    return render_list(
        "audit/index.html",
        url=url_for(".index", **chosen, after=after or None, before=before or None),
        chosen=chosen,
        entries=_entries(page.rows),
        newest_url=url_for(".index", **chosen) if after or before else None,
        prev_url=_at(chosen, before=cursors.write(page.prev, scope=mark)),
        next_url=_at(chosen, after=cursors.write(page.next, scope=mark)),
        outcomes=OUTCOMES,
        windows=WINDOWS,
    )


def _at(chosen: dict[str, Any], **cursor: str | None) -> str | None:
    if not any(cursor.values()):
        return None
    return url_for(".index", **{**chosen, **cursor})


@dataclass(frozen=True, slots=True)
class Entry:
    """One act, as its row shows it.

    Attributes:
        url: of the page of what it was done to, where it has one.
        name: of that, where it has one.
        reason: why, in the words of who did it.
        asked: what else was asked for, in a line.
    """

    row: Action
    url: str | None
    name: str | None
    reason: str | None
    asked: str


def _entries(rows: Sequence[Action]) -> Sequence[Entry]:
    names = names_of({id_ for row in rows if (id_ := parse_id(row.target)) is not None})
    return [_entry(row, names) for row in rows]


def _entry(row: Action, names: Mapping[UUID, str]) -> Entry:
    given = {name: value for name, value in (row.params or {}).items() if value is not None}
    reason, page = given.pop("reason", None), _PAGES.get(_subject(row))
    id_ = parse_id(row.target)
    values: dict[str, Any] = {} if page is None else {page[1]: id_}
    return Entry(
        row,
        url=url_for(page[0], **values) if page and id_ else None,
        name=names.get(id_) if id_ else None,
        reason=None if reason is None else str(reason),
        asked=", ".join(
            f"{name.replace('_', ' ')}: {_say(name, each)}" for name, each in given.items()
        ),
    )


def _subject(row: Action) -> str:
    """Say what an act was about; what was denied is logged under the name of its route."""
    return row.action.partition(".")[0].removeprefix("api.")


def _say(name: str, value: object) -> str:
    if name == "filter":
        with suppress(InvalidInputError):  # of a version that knew another one
            return DeliveryFilter.from_json(value).in_words()
    return value if isinstance(value, str) else json.dumps(value)
