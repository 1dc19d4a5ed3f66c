"""Selecting dead letters: with the mouse, with the keyboard alone, all that match, and live."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from support.browser import choose
from support.dashboard import Site


def rows(page: Page) -> list[str]:
    return [str(each.get_attribute("value")) for each in page.locator("input[name=pick]").all()]


@pytest.mark.check(10)
def test_selecting_all_matches_is_a_separate_step_from_selecting_the_page(
    site: Site, page: Page
) -> None:
    records = site.records
    sub = records.subscription("to select")
    records.dead(sub.id, 60)
    page.goto(f"/dlq?group=none&sub={sub.id}")
    replay, bar = page.get_by_test_id("replay-selected"), page.locator("#selection")
    expect(replay).to_be_disabled()
    expect(page.locator("[data-all-line]")).to_be_hidden()
    page.get_by_label("Select all rows of this page").check()
    expect(bar).to_contain_text("50 selected on this page.")
    expect(replay).to_have_text("Replay 50…")
    page.get_by_label("Select all 60 that match").check()
    expect(bar).to_contain_text("All 60 that match are selected.")
    expect(replay).to_have_text("Replay all 60…")
    page.get_by_test_id("discard-selected").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_test_id("discard-eligible")).to_have_text("60")
    dialog.get_by_label("Reason").fill("obsolete")
    dialog.get_by_test_id("discard-start").dblclick()
    page.wait_for_url("**/discards/*")
    expect(page.get_by_test_id("discard-state")).to_contain_text("Running")
    running = "SELECT count(*) FROM webhook_discards WHERE state = 'RUNNING' AND eligible = 60"
    assert records.value(running) == 1


@pytest.mark.check(10)
def test_another_filter_clears_the_selection(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("to clear")
    records.dead(sub.id, 3)
    page.goto(f"/dlq?group=none&sub={sub.id}")
    page.locator("input[name=pick]").first.check()
    expect(page.locator("#picked")).to_have_text("1 selected on this page.")
    choose(page, "Entered", "Last hour")
    page.wait_for_url("**from=-1h**")
    expect(page.locator("#picked")).to_have_text("Nothing is selected.")
    expect(page.locator("input[name=pick]:checked")).to_have_count(0)


@pytest.mark.check(13)
def test_rows_are_selected_and_replayed_with_the_keyboard_alone(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("by keys")
    records.dead(sub.id, 5)
    page.goto(f"/dlq?group=none&sub={sub.id}")
    expect(page.locator("#live-pill")).to_have_text("live")
    for key in ("j", "j", "x", "j", "j", "Shift+x"):
        page.keyboard.press(key)
    expect(page.locator("#picked")).to_have_text("3 selected on this page.")
    page.keyboard.press("r")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_test_id("replay-eligible")).to_have_text("3")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    page.keyboard.press("Escape")
    expect(page.locator("#picked")).to_have_text("Nothing is selected.")


@pytest.mark.check(13)
def test_selecting_a_row_shows_the_actions_without_moving_the_list(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("a long list")
    records.dead(sub.id, 50)
    page.goto(f"/deliveries?sub={sub.id}")
    expect(page.locator("#live-pill")).to_have_text("live")
    replay, first = page.get_by_test_id("replay-selected"), page.locator("input[name=pick]").first
    expect(replay).to_be_hidden()
    before = first.bounding_box()
    first.check()
    expect(replay).to_be_in_viewport()
    assert first.bounding_box() == before, "nothing moves under the pointer"


@pytest.mark.check(3)
def test_new_dead_letters_change_neither_selection_nor_row_order(site: Site, page: Page) -> None:
    records = site.records
    sub, other = records.subscription("to watch"), records.subscription("to grow")
    records.dead(sub.id, 3)
    records.dead(other.id, 2)
    page.goto(f"/dlq?group=none&sub={sub.id}")
    expect(page.locator("#live-pill")).to_have_text("live")
    shown = rows(page)
    page.locator("input[name=pick]").nth(1).check()
    records.dead(sub.id, 4)
    expect(page.locator("#new-rows")).to_contain_text("4 new")
    assert rows(page) == shown
    expect(page.locator("input[name=pick]").nth(1)).to_be_checked()
    page.locator("#new-rows a").click()
    expect(page.locator("input[name=pick]")).to_have_count(7)
    expect(page.locator(f"#pick-{shown[1]}")).to_be_checked()
    page.goto(f"/dlq?sub={sub.id}&sub={other.id}")
    expect(page.locator("#live-pill")).to_have_text("live")
    records.dead(other.id, 20)
    counts = page.locator("#groups [data-label=Count]")
    expect(counts).to_have_text(["7", "22"])


@pytest.mark.check(10)
def test_c116_new_dead_letters_do_not_change_an_open_replay_draft(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("asked about")
    records.dead(sub.id, 3)
    page.goto(f"/dlq?group=none&sub={sub.id}")
    expect(page.locator("#live-pill")).to_have_text("live")
    chosen = rows(page)[1]
    page.locator("input[name=pick]").nth(1).check()
    page.get_by_test_id("replay-selected").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Reason").fill("repaired")
    records.dead(sub.id, 4)
    expect(page.locator("#new-rows")).to_contain_text("4 new")
    dialog.get_by_test_id("replay-start").click()
    page.wait_for_url("**/replays/*")
    records.requeue()
    retried = "SELECT array_agg(id::text) FROM webhook_deliveries WHERE subscription_id = %s"
    assert records.value(f"{retried} AND current_state = 'RETRIED'", sub.id) == [chosen]


@pytest.mark.check(11)
def test_rows_are_picked_without_javascript(site: Site, new_page: Callable[..., Page]) -> None:
    records = site.records
    sub = records.subscription("picked plainly")
    records.dead(sub.id, 4)
    page = new_page(java_script_enabled=False)
    page.allow("422")  # type: ignore[attr-defined]
    address = f"/dlq?group=none&sub={sub.id}"
    page.goto(address)
    page.get_by_test_id("discard-selected").click()
    expect(page.locator("main")).to_contain_text("Select at least one")
    page.goto(address)
    page.locator("input[name=pick]").nth(0).check()
    page.locator("input[name=pick]").nth(2).check()
    page.get_by_test_id("discard-selected").click()
    expect(page.get_by_test_id("discard-eligible")).to_have_text("2")
    page.goto(address)
    page.get_by_label("Select all 4 that match").check()
    page.get_by_test_id("replay-selected").click()
    expect(page.get_by_test_id("count-dead")).to_have_text("4")


@pytest.mark.check(13)
@pytest.mark.parametrize("path", ["/deliveries?", "/dlq?group=none&"])
def test_a_row_is_selected_on_a_telephone(
    site: Site, new_page: Callable[..., Page], path: str
) -> None:
    records = site.records
    sub = records.subscription("in a hand")
    records.dead(sub.id, 2)
    page = new_page(viewport={"width": 320, "height": 700})
    page.goto(f"{path}sub={sub.id}")
    page.locator("input[name=pick]").nth(1).check()
    expect(page.get_by_test_id("replay-selected")).to_have_text("Replay 1…")
