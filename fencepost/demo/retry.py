"""Publishes to the flaky endpoint until a delivery fails and then arrives."""

from collections.abc import Callable, Generator
from typing import Any
from uuid import UUID

from psycopg import Connection

from fencepost.deliveries.states import Fact, State
from fencepost.models import Delivery
from fencepost.store.history.deliveries import list_event_deliveries, read_trail


def run_retry_scenario(
    conn: Callable[[], Connection[Any]], *, publish: Callable[[], UUID]
) -> Generator[None, None, Delivery]:
    """Follow one event after another, yielding whenever it waits. Return a retried delivery."""
    while True:
        event_id = publish()
        deliveries: list[Delivery] = []
        while {each.current_state for each in deliveries} != {State.DELIVERED}:
            yield
            deliveries = [
                each for each in list_event_deliveries(conn(), event_id) if not each.is_discarded
            ]
        for delivery in deliveries:
            # A takeover also makes a second attempt, so the count of attempts cannot tell.
            if any(row.state == Fact.FAILED for row in read_trail(conn(), delivery.id)):
                return delivery
