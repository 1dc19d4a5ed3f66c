"""The filter of a list of events, for the API."""

from datetime import datetime
from typing import Final, cast

from werkzeug.datastructures import MultiDict

from fencepost.dashboard.db.database import current_request_connection
from fencepost.dashboard.ui.filters import pick_single_params
from fencepost.deliveries.filters import DeliveryFilter, parse_ids
from fencepost.store.history.event_log import EventListFilter
from fencepost.store.lists import resolve_relative_times

_FILTER_PARAMETERS: Final = ("tenant", "type", "q", "from", "to", "passed_by")


def read_event_filter(args: MultiDict[str, str]) -> tuple[EventListFilter, str]:
    """Parse the event list's filter, and return it with its cursor scope.

    Raises InvalidInputError.
    """
    params = pick_single_params(args, _FILTER_PARAMETERS)
    passed_by = next(iter(parse_ids("passed_by", params.pop("passed_by"))), None)
    parsed = DeliveryFilter.from_params(params)
    times = resolve_relative_times(current_request_connection(), parsed)
    scope = EventListFilter(
        tenant=next(iter(parsed.tenant), None),
        q=parsed.q,
        since=cast("datetime | None", times.since),
        until=cast("datetime | None", times.until),
        type=next(iter(parsed.type), None),
        passed_by=passed_by,
    )
    return scope, f"events {parsed.fingerprint()} {passed_by or ''}".strip()
