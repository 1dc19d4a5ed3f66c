"""The filter of the portal's event log: its query string, tabs and filter bar."""

from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from flask import request, url_for

from fencepost.dashboard.runtime import is_portal_request
from fencepost.dashboard.ui.counts import count_matching_deliveries
from fencepost.dashboard.ui.filters import (
    FilterBarForm,
    active_filter_chips,
    narrow_to_dead_letters,
    read_delivery_filter,
)
from fencepost.dashboard.ui.names import read_enum_query_param
from fencepost.dashboard.ui.periods import ListPeriod
from fencepost.deliveries import filters
from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import UNFINISHED, State

_FILTER_BY_TAB: Final = {
    "all": DeliveryFilter(),
    "delivered": DeliveryFilter(state=(State.DELIVERED,)),
    "pending": DeliveryFilter(state=tuple(sorted(UNFINISHED))),
    "retrying": DeliveryFilter(state=(State.RETRIED,), min_attempts=1),
    "failed": narrow_to_dead_letters(DeliveryFilter()),
}
_PARAMS_IN_BAR: Final = ("sub", "type", "q", "from", "to")


@dataclass(frozen=True, slots=True)
class LogFilter:
    """What the log is asked for. ``passed_by`` is an endpoint that was off."""

    scope: DeliveryFilter
    tab: str = "all"
    passed_by: UUID | None = None

    @classmethod
    def from_request(cls) -> LogFilter:
        """Read the query string. Raises InvalidInputError."""
        tab = read_enum_query_param("show", tuple(_FILTER_BY_TAB))
        passed_by = filters.parse_ids("passed_by", filter(None, request.args.getlist("passed_by")))
        return cls(read_delivery_filter(), tab, next(iter(passed_by), None))

    @property
    def with_tab(self) -> DeliveryFilter:
        """The filter with the conditions of its tab."""
        tab = _FILTER_BY_TAB[self.tab]
        attempts = self.scope.min_attempts or tab.min_attempts
        return replace(self.scope, state=tab.state, discarded=tab.discarded, min_attempts=attempts)

    @property
    def params(self) -> dict[str, Any]:
        """Its query string."""
        tab = None if self.tab == "all" else self.tab
        return {"show": tab, "passed_by": self.passed_by, **self.scope.to_params()}


def delivery_list_endpoint() -> str:
    """Return the page that lists deliveries: the event log in the portal."""
    return "events.index" if is_portal_request() else "deliveries.index"


def log_url_of(scope: DeliveryFilter) -> str:
    """Return the address of the log that lists a filter's deliveries."""
    tabs = (tab for tab, each in _FILTER_BY_TAB.items() if set(each.state) == set(scope.state))
    log = LogFilter(replace(scope, state=(), discarded=None), next(tabs, "all"))
    return url_for("events.index", **log.params)


def load_filter_bar_context(log: LogFilter) -> dict[str, Any]:
    """Load the bar's values, and a chip for each other filter, which only links set."""
    params = log.scope.to_params()
    in_bar: dict[str, list[str]] = {
        name: params.pop(name) for name in _PARAMS_IN_BAR if name in params
    }
    kept = {"show": log.params["show"], **in_bar}
    chips = active_filter_chips("events.index", params, {}, kept)
    period = ListPeriod(log.with_tab)
    return {
        "form": FilterBarForm(in_bar | period.picker_params),
        "period_note": period.explanation,
        "counted": count_matching_deliveries(period.scope) if log.scope.counted else None,
        "apart": params,
        "listing": {"chips": chips, "clear_url": url_for("events.index")},
    }
