"""Lets an endpoint go down and return, so that its events follow without a click."""

import time
from collections.abc import Callable, Generator
from typing import Any, Final
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.states import State
from fencepost.demo.customers import EVENT_INTERVAL, RETURNING_ENDPOINT
from fencepost.demo.receivers import ReceiverServer
from fencepost.models import Delivery
from fencepost.store.history.deliveries import list_event_deliveries
from fencepost.store.queries import load_named_statements
from fencepost.store.rows import fetch_column

_SQL: Final = load_named_statements("demo.sql")
_WAITING_EVENTS: Final = 7


def run_outage_scenario(
    conn: Callable[[], Connection[Any]],
    receivers: ReceiverServer,
    *,
    publish: Callable[[], UUID],
    dashboard_url: str,
    tell: Callable[[str], None],
) -> Generator[None, None, Delivery]:
    """Run the outage, yielding whenever it waits. Return a delivery that waited and has arrived.

    This only publishes events and repairs the server. The workers do the rest.
    """
    name = f"{RETURNING_ENDPOINT.tenant_name}/{RETURNING_ENDPOINT.name}"
    params = {"tenant": RETURNING_ENDPOINT.tenant}
    receivers.has_returned = False
    while not (incidents := fetch_column(conn(), _SQL.find_down_endpoint_incident, params)):
        publish()
        yield from _wait(EVENT_INTERVAL.total_seconds())
    tell(
        f"{name} is down. Its events wait, and one a minute goes as a probe. Its incident:\n"
        f"  {dashboard_url}/incidents/{incidents[0]}"
    )
    events = []
    for _ in range(_WAITING_EVENTS):
        events.append(publish())
        yield from _wait(1)
    receivers.has_returned = True
    tell(f"The server of {name} is up again. A probe will find that within about a minute.")
    while True:
        # The first and the last of these events may be probes.
        for delivery in list_event_deliveries(conn(), events[-2]):
            if delivery.current_state is State.DELIVERED:
                return delivery
        yield


def _wait(seconds: float) -> Generator[None]:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        yield
