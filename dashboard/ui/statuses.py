"""What a delivery is called now. Rows, tabs and counts take their words and filters from here."""

from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple
from uuid import UUID

from flask import g

from fencepost.dashboard.context import ctx
from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui import presentation
from fencepost.dashboard.ui.presentation import StateStyle
from fencepost.deliveries.states import UNDER_LEASE, UNFINISHED, Phase, State
from fencepost.models import Delivery, delivery_phase
from fencepost.store.statistics.backlog import (
    BacklogCounts,
    SubscriptionBacklog,
    list_paused_subscriptions,
)

_STATUS_PARAMS: Final = ("state", "phase", "paused", "discarded")
NO_STATUS: Final[Mapping[str, list[str]]] = {name: [] for name in _STATUS_PARAMS}


def _state_param(states: Collection[State]) -> dict[str, list[str]]:
    return {"state": sorted(state.lower() for state in states)}


class BacklogPart(NamedTuple):
    """Unfinished deliveries that have one name. ``params`` lists them."""

    name: str  # in ids of elements
    field: str  # of ``BacklogCounts``
    look: StateStyle
    params: Mapping[str, list[str]]


_PAUSED: Final = BacklogPart(
    "paused", "paused", presentation.PAUSED_STYLE, {"phase": [Phase.WAITING], "paused": ["1"]}
)
_LOOKS: Final = presentation.PHASE_STYLES
BACKLOG_PARTS: Final = (
    BacklogPart(
        "waiting", "queued", _LOOKS[Phase.WAITING], {"phase": [Phase.WAITING], "paused": ["0"]}
    ),
    BacklogPart("in-flight", "in_flight", _LOOKS[Phase.INFLIGHT], _state_param(UNDER_LEASE)),
    BacklogPart("sleeping", "sleeping", _LOOKS[Phase.SLEEPING], {"phase": [Phase.SLEEPING]}),
    BacklogPart("down", "down", _LOOKS[Phase.DOWN], {"phase": [Phase.DOWN]}),
    BacklogPart("on-hold", "on_hold", _LOOKS[Phase.ON_HOLD], {"phase": [Phase.ON_HOLD]}),
    _PAUSED,
)
_BACKLOG_TAB: Final = "Backlog"
_PARAMS_BY_TAB: Final[Mapping[str, Mapping[str, list[str]]]] = {
    "All": {},
    _BACKLOG_TAB: _state_param(UNFINISHED),
    "Delivered": _state_param([State.DELIVERED]),
    "Dead letters": {**_state_param([State.DLQ]), "discarded": ["0"]},
    "Discarded": {**_state_param([State.DLQ]), "discarded": ["1"]},
}
_PARAMS_BY_PART: Final = {part.look.label: part.params for part in BACKLOG_PARTS}


def list_backlog_parts(
    counts: BacklogCounts | SubscriptionBacklog,
) -> list[tuple[BacklogPart, int]]:
    """Return each part of a backlog with its size. No delivery is in two of them."""
    return [(part, getattr(counts, part.field, 0)) for part in BACKLOG_PARTS]


def read_status_styles(rows: Collection[Delivery]) -> Mapping[UUID, StateStyle]:
    """Return each delivery's badge. A due one is queued, unless its subscription is paused."""
    looks = {row.id: presentation.delivery_status_style(row) for row in rows}
    due = [row for row in rows if delivery_phase(row, g.now) is Phase.WAITING]
    if not due or is_portal_request():
        return looks
    paused = list_paused_subscriptions(ctx.conn, {row.subscription_id for row in due})
    return looks | {row.id: _PAUSED.look for row in due if row.subscription_id in paused}


class Tab(NamedTuple):
    """A list's filter with another status."""

    label: str
    params: dict[str, Any]
    is_chosen: bool


def list_status_tabs(params: Mapping[str, list[str]]) -> list[Tab]:
    """Return the tabs of the list of deliveries."""
    has_part = any(tab.is_chosen for tab in _build_tabs(_PARAMS_BY_PART, params))
    return [
        tab._replace(is_chosen=True) if has_part and tab.label == _BACKLOG_TAB else tab
        for tab in _build_tabs(_PARAMS_BY_TAB, params)
    ]


def list_backlog_tabs(params: Mapping[str, list[str]]) -> list[Tab]:
    """Return a tab for each part of the backlog, if the list shows the backlog."""
    chosen = [tab.label for tab in list_status_tabs(params) if tab.is_chosen]
    return _build_tabs(_PARAMS_BY_PART, params) if chosen == [_BACKLOG_TAB] else []


def _build_tabs(
    choices: Mapping[str, Mapping[str, list[str]]], params: Mapping[str, list[str]]
) -> list[Tab]:
    chosen = {name: sorted(params[name]) for name in _STATUS_PARAMS if name in params}
    return [
        Tab(label, {**params, **NO_STATUS, **status}, status == chosen)
        for label, status in choices.items()
    ]
