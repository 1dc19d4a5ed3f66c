"""With an unindexed filter, a page stops at the scan limit and the next page continues there."""

from collections.abc import Mapping
from functools import partial
from itertools import product
from typing import Any
from uuid import UUID

import pytest
from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.pagination import KeysetPosition, Page
from fencepost.models import Delivery
from fencepost.store.history import deliveries
from fencepost.store.history.deliveries import CappedCount, count_within_scan_limit, list_deliveries
from fencepost.store.statistics.dead_groups import read_dead_letter_groups
from support.factories import make_deliveries, make_subscription
from support.stats import slow_down_whole_counts
from support.transitions import WORKER, dead_letter, deliver, fail

pytestmark = pytest.mark.slow  # its database takes long to fill

UNINDEXED: list[Mapping[str, list[str]]] = [
    {"type": ["rare.*"]},
    {"type": ["rare.*"], "state": ["dlq"]},
    {"type": ["rare.*"], "code": ["5xx"]},
    {"type": ["rare.*"], "phase": ["parked"]},
    {"state": ["encrypted", "dlq"]},
    {"code": ["200"]},
    {"code": ["none"]},
    {"min_attempts": ["1"]},
    {"max_attempts": ["0"]},
    {"min_ms": ["0"]},
    {"discarded": ["1"]},
    {"discarded": ["1"], "state": ["dlq"]},
    {"worker": [WORKER]},
]
INDEXED: list[Mapping[str, list[str]]] = [{}, {"state": ["dlq"]}, {"code": ["404", "5xx"]}]


@pytest.fixture
def subs(db: Connection[Any]) -> list[UUID]:
    """Two subscriptions whose deliveries have ended in many ways."""
    found = [make_subscription(db), make_subscription(db)]
    for sub, kind in product(found, ("common.thing", "rare.thing", "common.thing")):
        make = partial(make_deliveries, db, sub, event_type=kind)
        dead_letter(db, dead := make(count=3))
        deliveries.discard_delivery(db, dead[1], actor="test")
        deliver(db, make(count=3))
        fail(db, make(count=2))
    for sub, kind in product(found, ("rare.thing", "common.thing")):
        make_deliveries(db, sub, event_type=kind)
    return found


def walk(db: Connection[Any], scope: DeliveryFilter, *, back: bool) -> list[Page[Delivery]]:
    """Go through a whole list, by pages of two."""
    pages: list[Page[Delivery]] = []
    place: KeysetPosition | None = None
    while True:
        end = {"is_from_end": back} if place is None else {"before" if back else "after": place}
        pages.append(list_deliveries(db, scope, limit=2, **end))
        place = pages[-1].prev if back else pages[-1].next
        if place is None:
            return pages


@pytest.mark.parametrize("several", [0, 1, 2])
@pytest.mark.parametrize("params", UNINDEXED + INDEXED)
def test_pages_cut_short_by_the_scan_limit_still_cover_the_whole_list(
    db: Connection[Any],
    subs: list[UUID],
    params: Mapping[str, list[str]],
    several: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    of = [str(sub) for sub in subs[:several]]
    scope = DeliveryFilter.from_params({**params, "sub": of} if of else params)
    expected = [row.id for row in list_deliveries(db, scope, limit=200).rows]
    assert count_within_scan_limit(db, scope) == CappedCount(len(expected), is_whole=True)
    assert expected
    monkeypatch.setattr(deliveries, "DEFAULT_PAGE_SCAN_LIMIT", 3)
    monkeypatch.setattr(deliveries, "SCATTERED_ROWS_SCAN_LIMIT", 3)
    monkeypatch.setattr(deliveries, "TRAIL_LOOKUP_SCAN_LIMIT", 2)
    forth = walk(db, scope, back=False)
    assert [row.id for page in forth for row in page.rows] == expected
    back = walk(db, scope, back=True)
    assert [row.id for page in reversed(back) for row in page.rows] == expected
    if params in UNINDEXED and several < 2:
        assert any(len(page.rows) < 2 and page.next for page in forth)


def test_count_reports_whether_the_scan_limit_cut_it_short(
    db: Connection[Any], subs: list[UUID], monkeypatch: pytest.MonkeyPatch
) -> None:
    made = make_deliveries(db, subs[0], 4)
    scope = DeliveryFilter.from_params({"max_attempts": ["0"]})
    monkeypatch.setattr(deliveries, "DEFAULT_PAGE_SCAN_LIMIT", 3)
    assert count_within_scan_limit(db, scope) == CappedCount(3, is_whole=False)
    # A count that exceeds its cap needs no further scan, so it is complete.
    assert count_within_scan_limit(db, scope, cap=2) == CappedCount(3, is_whole=True)
    assert count_within_scan_limit(db, DeliveryFilter(id=tuple(made))) == CappedCount(
        4, is_whole=True
    )
    everything = deliveries.count_deliveries_up_to_cap(db, DeliveryFilter())
    assert count_within_scan_limit(db, DeliveryFilter()) == CappedCount(everything, is_whole=True)


def test_dead_letter_groups_report_how_many_rows_were_scanned(
    db: Connection[Any], subs: list[UUID], monkeypatch: pytest.MonkeyPatch
) -> None:
    scope = DeliveryFilter.from_params({"type": ["rare.*"]})
    found = read_dead_letter_groups(db, scope)
    assert (found.newest, [group.count for group in found.rows]) == (None, [2, 2])
    monkeypatch.setattr(deliveries, "SCATTERED_ROWS_SCAN_LIMIT", 7)
    assert read_dead_letter_groups(db, scope) == found
    slow_down_whole_counts(monkeypatch)
    found = read_dead_letter_groups(db, scope)
    assert (found.newest, [group.count for group in found.rows]) == (7, [2])
    nothing = read_dead_letter_groups(db, DeliveryFilter.from_params({"type": ["nothing.*"]}))
    assert (nothing.newest, list(nothing.rows)) == (7, [])
    assert len(subs) == len(read_dead_letter_groups(db, DeliveryFilter()).rows)
