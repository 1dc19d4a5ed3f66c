"""Delivery statistics for a time window, through the API."""

from typing import Any
from uuid import UUID, uuid4

import pytest
from psycopg import Connection

from support.dashboard import Api
from support.factories import make_deliveries, make_subscription
from support.transitions import roll


def test_stats_count_only_the_given_subscription_and_time_window(
    api: Api, owner: Connection[Any]
) -> None:
    sub = make_subscription(owner)
    dead, *_ = make_deliveries(owner, sub, 3)
    api.post(f"/deliveries/{dead}/discard")
    roll(owner)
    figures = api.get(f"/stats?sub={sub}", role="viewer")
    assert (figures["received"], figures["states"]["ENCRYPTED"]) == (3, 2)
    assert (figures["states"]["DLQ"], figures["discarded"]) == (1, 1)
    assert figures["segments"]["ingest"]["count"] == 3
    assert {"lease_expiries", "fenced_writes", "dead_lettered", "retry_rate"} <= figures.keys()
    assert api.get(f"/stats?sub={sub}&to=-1h")["received"] == 0
    assert api.get(f"/stats?sub={uuid4()}")["received"] == 0


@pytest.mark.parametrize(
    ("query", "field"),
    [
        ("sub=x", "sub"),
        (f"sub={UUID(int=7)}&sub={UUID(int=8)}", "sub"),
        ("from=yesterday", "from"),
        ("from=-1h&to=-2h", "from"),
        ("to=2026-02-30", "to"),
        ("state=dlq", "state"),
    ],
)
def test_a_bad_parameter_is_named(api: Api, query: str, field: str) -> None:
    assert api.get(f"/stats?{query}", status=422)["field"] == field
