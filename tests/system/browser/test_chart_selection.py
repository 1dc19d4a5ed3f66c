"""Dragging over a chart selects a window of time, and a click opens a bar."""

import re
from datetime import datetime, timedelta
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

from playwright.sync_api import expect


def open_chart(site, page):
    site.records.deliveries(site.records.subscription(f"charted {uuid4().hex[:6]}").id)
    page.goto("/overview?from=-15m&vs=day")
    chart = page.locator("#outcomes .hits")
    chart.scroll_into_view_if_needed()
    box, steps = chart.bounding_box(), int(chart.get_attribute("data-steps"))
    return lambda step: (box["x"] + box["width"] * (step + 0.5) / steps, box["y"] + 20)


def selected(page):
    page.wait_for_url(re.compile("to="))
    query = parse_qs(urlsplit(page.url).query)
    return datetime.fromisoformat(query["to"][0]) - datetime.fromisoformat(query["from"][0])


def test_a_drag_survives_a_refresh_and_escape_cancels_it(site, page):
    at, band = open_chart(site, page), page.locator(".chart-selection")
    page.mouse.move(*at(2))
    page.mouse.down()
    page.mouse.move(*at(6))
    expect(band).to_be_visible()
    page.keyboard.press("Escape")
    expect(band).to_have_count(0)
    page.mouse.move(*at(2))
    page.mouse.up()
    page.mouse.move(*at(8))
    page.mouse.down()
    page.mouse.move(*at(5))
    page.evaluate("const old = document.querySelector('.hits'); old.replaceWith(old.cloneNode(1))")
    page.mouse.up()
    assert selected(page) == timedelta(minutes=4)
    assert "/overview?" in page.url
    assert "vs=day" in page.url
    page.locator("#outcomes .hits a").nth(1).click()
    page.wait_for_url(re.compile("/deliveries"))
    assert selected(page) == timedelta(minutes=1)


def test_vertical_swipe_scrolls_and_horizontal_swipe_selects_a_range(site, new_page):
    page = new_page(has_touch=True, viewport={"width": 375, "height": 600})
    session = page.context.new_cdp_session(page)

    def swipe(start, end):
        for n in range(6):
            x, y = (a + (b - a) * n / 5 for a, b in zip(start, end, strict=True))
            touch = {"type": "touchMove" if n else "touchStart", "touchPoints": [{"x": x, "y": y}]}
            session.send("Input.dispatchTouchEvent", touch)
        session.send("Input.dispatchTouchEvent", {"type": "touchEnd", "touchPoints": []})

    at = open_chart(site, page)
    swipe(at(2), at(9))
    assert selected(page) == timedelta(minutes=8)
    chart = page.locator("#outcomes .hits")
    chart.scroll_into_view_if_needed()
    box, url, top = chart.bounding_box(), page.url, page.evaluate("scrollY")
    swipe((200, box["y"] + 120), (200, box["y"] + 10))
    for _ in range(600):
        if page.evaluate("new Promise(requestAnimationFrame).then(() => scrollY)") > top:
            break
    assert page.evaluate("scrollY") > top
    assert page.url == url


def test_tiles_with_local_times_do_not_overflow_at_any_width(site, new_page):
    sub = site.records.subscription("local times").id
    site.records.deliveries(sub, due="fencepost_now() - interval '2 days'")
    site.records.dead(sub, 1)
    page = new_page(timezone_id="Europe/Berlin")
    preferences = {"fencepost_times": "local", "fencepost_zone": "Europe/Berlin"}
    page.context.add_cookies(
        [{"name": name, "value": value, "url": site.url} for name, value in preferences.items()]
    )
    page.goto("/overview")
    expect(page.get_by_test_id("zone")).to_have_text("Europe/Berlin")
    expect(page.locator("#outcomes .xs")).not_to_contain_text("Z")
    too_wide = "all => all.filter(e => e.scrollWidth > e.clientWidth).map(e => e.className)"
    for width in (320, 480, 700, 1024, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        assert page.locator(".tile").evaluate_all(too_wide) == [], width


def test_on_a_phone_the_tiles_come_before_what_needs_attention(site, page):
    page.set_viewport_size({"width": 375, "height": 750})
    open_chart(site, page)
    names = ("comparison", "tile-success", "attention", "chart-outcomes")
    tops = [page.get_by_test_id(name).bounding_box()["y"] for name in names]
    assert tops == sorted(tops)
