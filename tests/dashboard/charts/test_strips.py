"""Strips: the timelines of an event's deliveries, each on one line, on a shared time axis."""

import re
from collections.abc import Callable
from itertools import pairwise
from typing import Any
from uuid import UUID, uuid4

import pytest
from flask import Flask
from flask.testing import FlaskClient

from fencepost.dashboard.charts.strips import lay_out_delivery_strips
from fencepost.deliveries.timeline import Timeline
from support.records import Records
from support.trails import Trail, failed_once, fenced_out, taken_in

pytestmark = pytest.mark.slow

ONE, OTHER = uuid4(), uuid4()


def well() -> Trail:
    trail = taken_in().add(20, "LEASED", "a", 1, waited_for="worker").add(30, "ATTEMPTED", "a", 1)
    return trail.add(130, "DELIVERED", "a", 1, status=200)


def dead_then_replayed() -> Trail:
    trail = taken_in().add(20, "LEASED", "a", 1).add(30, "ATTEMPTED", "a", 1)
    trail.add(130, "FAILED", "a", 1, status=404).add(130, "DLQ", "a", 1)
    trail.add(1_000_130, "REPLAYED").add(1_000_130, "RETRIED", delay_ms=0)
    trail.add(1_000_200, "LEASED", "b", 2).add(1_000_210, "ATTEMPTED", "b", 2)
    return trail.add(1_000_310, "DELIVERED", "b", 2, status=200)


@pytest.mark.parametrize("is_compressed", [False, True])
def test_segment_position_and_width_match_its_start_and_duration(*, is_compressed: bool) -> None:
    told: dict[UUID, Timeline] = {
        ONE: failed_once().build(60_000), OTHER: fenced_out().build(60_000)
    }  # fmt: skip
    strips = lay_out_delivery_strips(told, is_compressed=is_compressed)
    for id_, timeline in told.items():
        shown = [each for each in timeline.segments if each.kind != "parked"]
        marks = strips.of[id_].marks
        assert [(m.kind, m.start_ms, m.duration_ms) for m in marks] == [
            (each.kind, each.start_ms, each.duration_ms) for each in shown
        ]
        if not is_compressed:
            for mark in marks:
                assert mark.x == pytest.approx(100 * mark.start_ms / 60_000, abs=0.01)
                assert mark.width == pytest.approx(100 * mark.duration_ms / 60_000, abs=0.01)
        for before, after in pairwise(m for m in marks if m.kind != "fenced"):
            assert after.x == pytest.approx(before.x + before.width, abs=0.01)
    assert "in flight 100 ms, then waiting to retry 15 s" in strips.of[ONE].says
    assert strips.is_open


def test_axis_is_cut_while_the_only_undelivered_delivery_is_in_the_dlq() -> None:
    strips = lay_out_delivery_strips(
        {ONE: dead_then_replayed().build(2_000_000), OTHER: well().build(2_000_000)}
    )
    (cut,) = strips.cuts
    assert cut.took == "16 min 40 s"
    assert not strips.is_open
    flights = [mark for mark in strips.of[ONE].marks if mark.kind == "in_flight"]
    assert [mark.duration_ms for mark in flights] == [100, 100]
    assert all(mark.width > 10 for mark in flights)


def test_compression_cuts_a_long_retry_wait_from_the_axis() -> None:
    told = {ONE: failed_once(delay_ms=3_600_000).build(3_000_000), OTHER: well().build(3_000_000)}
    assert lay_out_delivery_strips(told).can_compress
    assert not lay_out_delivery_strips(told).cuts
    (cut,) = lay_out_delivery_strips(told, is_compressed=True).cuts
    assert cut.took == "50 min"
    assert not lay_out_delivery_strips({OTHER: well().build(1_000)}).can_compress


def test_no_deliveries_give_an_empty_layout() -> None:
    strips = lay_out_delivery_strips({})
    assert (strips.of, strips.cuts, strips.is_open) == ({}, (), False)


@pytest.fixture
def event(records: Records) -> UUID:
    """An event with three deliveries: delivered, dead after a fenced write, and waiting."""
    first, second, third = (records.subscription(name).id for name in ("a", "b", "c"))
    (well,) = records.deliveries(first)
    found: UUID = records.value("SELECT event_id FROM webhook_deliveries WHERE id = %s", well)
    (late,), (_,) = (records.deliveries(each, event_id=found) for each in (second, third))
    records.send(well, 200)
    lease = records.claim(late)
    records.attempt(lease)
    records.expire(late)
    records.settle(lease, 200)
    records.send(late, 404)
    return found


def test_event_page_draws_the_segments_of_the_apis_timelines(
    app: Flask, viewer: FlaskClient, records: Records, event: UUID
) -> None:
    page = viewer.get(f"/events/{event}").text
    headers = {"Authorization": f"Bearer {records.token('viewer')}"}
    ids = re.findall(r'<tbody id="delivery-([^"]*)"', page)
    assert len(ids) == 3
    for id_ in ids:
        row = page.split(f'id="delivery-{id_}"')[1].split("</tbody>")[0]
        drawn = re.findall(r'data-seg="(\w+)" data-start-ms="(\d+)" data-ms="(\d+)"', row)
        told: Any = app.test_client().get(f"/api/v1/deliveries/{id_}/timeline", headers=headers)
        segments = [each for each in told.json["segments"] if each["kind"] != "parked"]
        assert [kind for kind, *_ in drawn] == [each["kind"] for each in segments]
        over = [each["duration_ms"] for each in segments if each["outcome"] is not None]
        assert [int(ms) for _, _, ms in drawn][: len(over)] == over
    assert "fenced" in page


def test_event_with_many_deliveries_shows_the_first_and_links_to_the_rest(
    viewer: FlaskClient, monkeypatch: pytest.MonkeyPatch, event: UUID
) -> None:
    monkeypatch.setattr("fencepost.dashboard.views.events.MAX_DELIVERIES_SHOWN", 2)
    page = viewer.get(f"/events/{event}?scale=compressed").text
    assert page.count('<tbody id="delivery-') == 2
    assert "Showing the first 2, failures first." in page
    assert f"/deliveries?q={event}" in page
    assert viewer.get(f"/events/{event}?scale=silly").status_code == 422


def test_event_region_etag_changes_when_a_delivery_progresses(
    as_role: Callable[[str], FlaskClient], records: Records, event: UUID
) -> None:
    viewer, path = as_role("viewer"), f"/_f/events/{event}/deliveries"
    tag = viewer.get(path).headers["ETag"]
    (waiting,) = [
        row[0]
        for row in records.conn.execute(
            "SELECT id FROM webhook_deliveries WHERE event_id = %s AND current_state = 'ENCRYPTED'",
            (event,),
        )
    ]
    records.send(waiting, 200)
    after = viewer.get(path, headers={"If-None-Match": tag})
    assert after.status_code == 200
    again = viewer.get(path, headers={"If-None-Match": after.headers["ETag"]})
    assert again.status_code == 304
