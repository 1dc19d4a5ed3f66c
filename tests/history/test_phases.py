"""Delivery phases: the list filter and ``delivery_phase`` agree."""

from uuid import UUID

import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import Phase
from fencepost.models import delivery_phase
from fencepost.store.history.deliveries import (
    get_delivery,
    list_deliveries,
    reload_and_match_deliveries,
)
from fencepost.store.rows import read_database_time
from support.records import Records


@pytest.fixture
def doing(records: Records) -> dict[str, UUID]:
    """Deliveries in every phase, by name."""
    sub = records.subscription().id
    (waiting, sleeping, leased, sent, delivered), (given_up, dead) = (
        records.deliveries(sub, 5),
        records.dead(sub, 2),
    )
    records.send(sleeping, 503)
    records.claim(leased)
    records.attempt(records.claim(sent))
    records.send(delivered, 200)
    records.discard(given_up)
    return {
        "waiting": waiting, "sleeping": sleeping, "leased": leased, "sent": sent,
        "delivered": delivered, "given up": given_up, "dead": dead,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("phase", "names"),
    [
        (Phase.WAITING, {"waiting"}),
        (Phase.SLEEPING, {"sleeping"}),
        (Phase.INFLIGHT, {"leased", "sent"}),
        (Phase.PARKED, {"dead", "given up"}),
    ],
)
def test_phase_filter_agrees_with_delivery_phase(
    records: Records, doing: dict[str, UUID], phase: Phase, names: set[str]
) -> None:
    found = list_deliveries(records.conn, DeliveryFilter(phase=phase)).rows
    assert {row.id for row in found} == {doing[name] for name in names}
    now = read_database_time(records.conn)
    told = {
        name: delivery_phase(get_delivery(records.conn, id_), now) is phase
        for name, id_ in doing.items()
    }
    assert {name for name, is_so in told.items() if is_so} == names


def test_sleep_ends_when_the_next_attempt_is_due(records: Records, doing: dict[str, UUID]) -> None:
    records.conn.execute(
        "UPDATE webhook_deliveries SET next_attempt_at = fencepost_now() WHERE id = %s",
        (doing["sleeping"],),
    )
    assert not list_deliveries(records.conn, DeliveryFilter(phase=Phase.SLEEPING)).rows
    waiting = list_deliveries(records.conn, DeliveryFilter(phase=Phase.WAITING)).rows
    assert {row.id for row in waiting} == {doing["waiting"], doing["sleeping"]}


def test_fenced_filter_finds_deliveries_with_a_fenced_write(records: Records) -> None:
    fenced, other = records.deliveries(records.subscription().id, 2)
    lease = records.claim(fenced)
    records.attempt(lease)
    records.expire(fenced)
    assert not records.settle(lease, 200)
    with_one = list_deliveries(records.conn, DeliveryFilter(fenced=True)).rows
    without = list_deliveries(records.conn, DeliveryFilter(fenced=False)).rows
    assert ([row.id for row in with_one], [row.id for row in without]) == ([fenced], [other])


def test_reload_keeps_row_order_and_flags_which_rows_still_match(
    records: Records, doing: dict[str, UUID]
) -> None:
    shown = [doing[name] for name in ("dead", "waiting", "sleeping")]
    scope = DeliveryFilter(phase=Phase.WAITING)
    found = reload_and_match_deliveries(records.conn, scope, [*shown, UUID(int=7)])
    assert [(row.id, matches) for row, matches in found] == [
        (doing["dead"], False), (doing["waiting"], True), (doing["sleeping"], False)
    ]  # fmt: skip
