"""The overview's labels stay apart and on the screen, whatever its width."""

from uuid import uuid4

import pytest


def test_backlog_tiles_age_and_title_never_overlap(site, page):
    sub = site.records.subscription(f"overdue {uuid4().hex[:6]}").id
    site.records.deliveries(sub, due="fencepost_now() - interval '23 hours 30 minutes'")
    page.goto(f"/overview?sub={sub}")
    are_apart = """() => {
      const [name, age] = ['.name', '.corner'].map((part) => {
        const text = new Range();
        text.selectNodeContents(document.querySelector(`[data-testid=tile-backlog] ${part}`));
        return text.getBoundingClientRect();
      });
      return age.left >= name.right || age.top >= name.bottom;
    }"""
    for width in (320, 480, 700, 1024, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate(are_apart), width


@pytest.mark.usefixtures("places")
def test_an_incidents_marker_stays_on_a_phones_screen(new_page):
    page = new_page(viewport={"width": 320, "height": 800})
    page.goto("/overview?from=-24h")
    boxes = page.get_by_test_id("began").evaluate_all(
        "all => all.map(marker => marker.getBoundingClientRect())"
    )
    assert boxes
    assert all(0 <= box["left"] < box["right"] <= 320 for box in boxes)
