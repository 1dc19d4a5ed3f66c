"""A delivery's drawn timeline matches the segments that the API returns."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any
from uuid import UUID

import pytest
from playwright.sync_api import Page, expect

from support.dashboard import Site
from support.records import Records
from support.trails import at, refuse, taken_in, write

pytestmark = pytest.mark.check(7)

BARS = """(rows) => rows.map((row) => {
  const place = (element) => {
    const { left, width } = element.getBoundingClientRect();
    return { left, width };
  };
  const { seg, startMs, ms } = row.dataset;
  return { seg, start: Number(startMs), took: Number(ms),
    track: place(row.closest('svg')), bar: place(row.querySelector('rect.fill:not(.least)')),
    least: place(row.querySelector('rect.least')) };
})"""


def fenced_out(records: Records) -> UUID:
    """Write a trail with an expired lease, a fenced write, a 503, a backoff and a success."""
    trail = taken_in().add(380, "LEASED", "worker-a1", 41).add(391, "ATTEMPTED", "worker-a1", 41)
    trail.add(30_380, "LEASE_EXPIRED", "worker-a1", 41)
    trail.add(30_380, "RETRIED", "worker-b2", 41, delay_ms=0)
    trail.add(30_900, "LEASED", "worker-b2", 42).add(30_910, "ATTEMPTED", "worker-b2", 42)
    trail.add(31_420, "FAILED", "worker-b2", 42, status=503, **{"class": "http_5xx"})
    due = at(91_420).isoformat()
    trail.add(31_420, "RETRIED", "worker-b2", 42, delay_ms=60_000, due_at=due)
    trail.add(97_900, "LEASED", "worker-b2", 43).add(97_910, "ATTEMPTED", "worker-b2", 43)
    trail.add(98_040, "DELIVERED", "worker-b2", 43, status=200)
    begins = records.value("SELECT fencepost_now() - interval '1 hour'")
    found = write(records.conn, records.subscription("scripted").id, trail, begins=begins)
    refuse(records.conn, found, "worker-a1", 41, begins + (at(33_200) - at(0)))
    return found


def played(records: Records) -> UUID:
    """Produce a trail like ``fenced_out`` with the worker's real statements, without delays."""
    (found,) = records.deliveries(records.subscription("played").id)
    lease = records.claim(found)
    records.attempt(lease)
    records.expire(found)
    assert not records.settle(lease, 200)
    records.send(found, 503, "worker-b")
    records.send(found, 200, "worker-b")
    return found


def bars(page: Page) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = page.locator("#timeline [data-seg]").evaluate_all(BARS)
    return found


@pytest.mark.parametrize("width", [1280, 320])
@pytest.mark.parametrize("story", [fenced_out, played])
def test_bar_positions_and_widths_match_the_api(
    site: Site, new_page: Callable[..., Page], story: Callable[[Records], UUID], width: int
) -> None:
    delivery = story(site.records)
    page = new_page(viewport={"width": width, "height": 800})
    asked = page.request.get(
        f"/api/v1/deliveries/{delivery}/timeline",
        headers={"Authorization": f"Bearer {site.records.token()}"},
    )
    told = asked.json()["segments"]
    page.goto(f"/deliveries/{delivery}")
    drawn = bars(page)
    assert [(b["seg"], b["start"], b["took"]) for b in drawn] == [
        (s["kind"], s["start_ms"], s["duration_ms"]) for s in told
    ]
    assert min(bar["took"] for bar in drawn) >= 0
    whole = max(bar["start"] + bar["took"] for bar in drawn)
    for bar in drawn:
        track, allowed = bar["track"], max(3, bar["track"]["width"] / 100)
        begins = track["left"] + track["width"] * bar["start"] / whole
        assert bar["bar"]["left"] == pytest.approx(begins, abs=allowed), bar
        assert bar["bar"]["width"] == pytest.approx(
            track["width"] * bar["took"] / whole, abs=allowed
        )
        assert bar["least"]["width"] > 2.99, "a short bar must stay visible"  # of 3 pixels


def test_sleeping_and_waiting_bars_have_different_fills(site: Site, page: Page) -> None:
    page.goto(f"/deliveries/{fenced_out(site.records)}")
    rows = page.locator("#timeline [data-seg]")
    slept, waited = rows.and_(page.locator(".sleeping")), rows.and_(page.locator(".waiting"))
    assert slept.evaluate_all(BARS)[0]["took"] == 60_000
    assert [bar["took"] for bar in waited.evaluate_all(BARS)] == [368, 520, 6_480]
    fills = [one.locator("rect.fill").last.get_attribute("fill") for one in (slept, waited.first)]
    assert len(set(fills)) == 2, "they differ by their fill, not by their colour alone"


def test_fenced_write_bar_names_its_worker_and_token(site: Site, page: Page) -> None:
    page.goto(f"/deliveries/{fenced_out(site.records)}")
    lane = page.locator("#timeline .beside")
    expect(lane).to_contain_text("worker-a1")
    expect(lane).to_contain_text("token 41")
    expect(lane.locator("[data-seg=fenced]")).to_be_visible()
    expect(lane.locator(".took")).to_have_text("2.82 s")


def test_compressed_scale_marks_the_shortened_bar_and_keeps_others_to_scale(
    site: Site, page: Page
) -> None:
    delivery = played(site.records)
    page.goto(f"/deliveries/{delivery}")
    expect(page.locator("#timeline")).not_to_contain_text("Not to scale")
    delivery = slow_to_be_claimed(site.records)
    page.goto(f"/deliveries/{delivery}")
    page.keyboard.press("i")
    page.wait_for_url("**scale=compressed")
    expect(page.locator("#timeline")).to_contain_text("Not to scale at")
    marks = page.locator(".axis .mark")
    expect(marks).to_have_count(1)
    cut, *rest = sorted(bars(page), key=lambda bar: -bar["took"])
    assert cut["seg"] == "sleeping"
    assert cut["bar"]["width"] < cut["track"]["width"] / 10
    scales = [bar["bar"]["width"] / bar["took"] for bar in rest if bar["bar"]["width"] > 30]
    assert len(scales) >= 2
    assert max(scales) == pytest.approx(min(scales), rel=0.1)
    expect(page.locator("#timeline li:has(.sleeping) .took")).to_have_text("1 h 00 min")


def slow_to_be_claimed(records: Records) -> UUID:
    """Two attempts of a few seconds, an hour apart."""
    trail = taken_in().add(1_000, "LEASED", "a", 1).add(1_500, "ATTEMPTED", "a", 1)
    trail.add(9_500, "FAILED", "a", 1, status=503, **{"class": "http_5xx"})
    due = at(3_609_500).isoformat()
    trail.add(9_500, "RETRIED", "a", 1, delay_ms=3_600_000, due_at=due)
    trail.add(3_610_500, "LEASED", "a", 2).add(3_611_000, "ATTEMPTED", "a", 2)
    trail.add(3_617_000, "DELIVERED", "a", 2, status=200)
    begins = records.value("SELECT fencepost_now() - interval '2 hours'")
    return write(records.conn, records.subscription("an hour apart").id, trail, begins=begins)


def replayed_after(records, ms):
    """A refused attempt and, after a replay, an accepted one. Each takes a moment."""
    trail = taken_in().add(45, "LEASED", "a", 1).add(55, "ATTEMPTED", "a", 1)
    trail.add(121, "FAILED", "a", 1, status=422, **{"class": "http_4xx"})
    trail.add(121, "DLQ", "a", 1, reason="budget_spent")
    trail.add(ms, "REPLAYED", "user al", operator="user al").add(ms, "RETRIED", "user al")
    trail.add(ms + 264, "LEASED", "a", 2).add(ms + 274, "ATTEMPTED", "a", 2)
    trail.add(ms + 327, "DELIVERED", "a", 2, status=200)
    begins = records.value("SELECT fencepost_now() - interval '1 day'")
    return write(records.conn, records.subscription("replayed").id, trail, begins=begins)


@pytest.mark.parametrize("ms", [181_986, 51_900_000], ids=["minutes", "hours"])
def test_axis_labels_of_a_replay_neither_overlap_nor_repeat_on_a_phone(site, page, ms):
    page.set_viewport_size({"width": 375, "height": 850})
    page.goto(f"/deliveries/{replayed_after(site.records, ms)}")
    page.evaluate("document.fonts.ready")
    labels = page.locator(".axis text").all_text_contents()
    assert len(set(labels)) == len(labels) >= 2
    boxes = [each.bounding_box() for each in page.locator(".axis :is(text, use)").all()]
    boxes.sort(key=lambda box: box["x"])
    assert all(left["x"] + left["width"] <= right["x"] for left, right in pairwise(boxes))
