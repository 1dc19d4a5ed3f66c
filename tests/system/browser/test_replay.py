"""Replaying from the DLQ page: the confirmation dialog, the keyboard, and no JavaScript."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from support.browser import choose, open_menu
from support.dashboard import Site


def count(site: Site, where: str, *params: object) -> int:
    return int(site.records.value(f"SELECT count(*) FROM {where}", *params))


@pytest.mark.quick
@pytest.mark.check(10)
def test_replaying_all_matches_requires_typing_the_exact_count(site: Site, page: Page) -> None:
    records = site.records
    sub, other = records.subscription("to replay"), records.subscription("to leave alone")
    records.dead(sub.id, 112)
    records.dead(other.id, 3)
    page.goto("/dlq")
    choose(page, "Subscription", "to replay")
    expect(page.get_by_test_id("replay-all")).to_contain_text("Replay all 112…")
    page.get_by_test_id("replay-all").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_test_id("count-dead")).to_have_text("112")
    expect(dialog.get_by_label("Reason")).to_be_focused()
    expect(dialog).to_contain_text("subscription to replay")
    records.dead(sub.id, 2)
    dialog.get_by_label("Reason").fill("they repaired it")
    dialog.get_by_label("Type 112 to confirm").fill("114")
    page.allow("422")  # type: ignore[attr-defined]
    dialog.get_by_test_id("replay-start").click()
    expect(dialog.locator("#fault-confirm")).to_have_text("Type 112 to confirm.")
    expect(dialog.get_by_label("Type 112 to confirm")).to_be_focused()
    expect(dialog.get_by_label("Reason")).to_have_value("they repaired it")
    dialog.get_by_label("Type 112 to confirm").fill("112")
    dialog.get_by_test_id("replay-start").dblclick()
    page.wait_for_url("**/replays/*")
    expect(page.get_by_test_id("replay-state")).to_contain_text("Running")
    expect(page.locator("#live-pill")).to_have_text("live")
    started = "webhook_replays WHERE state = 'RUNNING' AND filter @> %s::jsonb"
    assert count(site, started, f'{{"sub": ["{sub.id}"]}}') == 1
    records.requeue()  # the worker's part
    expect(page.get_by_test_id("replay-in-flight")).to_have_text("112")
    touched = "webhook_delivery_attempts a JOIN webhook_deliveries d ON d.id = a.delivery_id"
    replayed = f"{touched} WHERE a.state = 'REPLAYED' AND d.subscription_id = %s"
    assert count(site, replayed, sub.id) == 112
    assert count(site, replayed, other.id) == 0
    dead = "webhook_deliveries WHERE current_state = 'DLQ' AND subscription_id = %s"
    assert count(site, dead, sub.id) == 2


@pytest.mark.check(13)
def test_escape_closes_the_replay_dialog_and_changes_nothing(site: Site, page: Page) -> None:
    records = site.records
    (dead,) = records.dead(records.subscription().id, 1)
    page.goto(f"/deliveries/{dead}")
    opener = page.get_by_role("link", name="Replay…")
    opener.focus()
    page.keyboard.press("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("Replay this delivery?")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    expect(opener).to_be_focused()
    assert count(site, "webhook_delivery_attempts WHERE delivery_id = %s", dead) == 6


@pytest.mark.check(13)
def test_single_delivery_is_replayed_with_the_keyboard_alone(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("by keyboard")
    records.dead(sub.id, 3)
    page.goto("/overview")
    page.keyboard.press("g")
    page.keyboard.press("q")
    page.wait_for_url("**/dlq")
    page.goto(f"/dlq?group=none&sub={sub.id}")
    for _ in range(4):
        page.keyboard.press("j")
    page.keyboard.press("k")
    page.keyboard.press("Enter")
    expect(page.get_by_test_id("panel")).to_be_visible()
    page.keyboard.press("r")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_label("Reason")).to_be_focused()
    page.keyboard.type("g q j k")  # typing triggers nothing
    page.keyboard.press("Enter")
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Queued")
    expect(page.locator("#lines")).to_contain_text("g q j k")
    assert count(site, "webhook_deliveries WHERE current_state = 'RETRIED'"
                 " AND subscription_id = %s", sub.id) == 1  # fmt: skip


@pytest.mark.check(13)
def test_shortcuts_can_be_switched_off(page: Page) -> None:
    page.goto("/overview")
    page.keyboard.press("?")
    help_ = page.get_by_role("dialog", name="Keyboard shortcuts")
    help_.get_by_label("Single-key shortcuts are on").uncheck()
    page.keyboard.press("Escape")
    page.keyboard.press("g")
    page.keyboard.press("q")
    page.keyboard.press("?")
    expect(help_).to_be_hidden()
    assert page.url.endswith("/overview")


@pytest.mark.check(13)
def test_the_focus_is_never_under_the_header(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription("long list")
    records.dead(sub.id, 50)
    page.goto(f"/dlq?group=none&sub={sub.id}")
    for _ in range(50):
        page.keyboard.press("j")
    for _ in range(30):
        page.keyboard.press("k")
        top, under = page.evaluate(
            "[document.activeElement.getBoundingClientRect().top,"
            " document.querySelector('.rows thead').getBoundingClientRect().bottom]"
        )
        assert top >= under - 1


@pytest.mark.check(11)
@pytest.mark.parametrize("size", [3, 101])
def test_bulk_replay_can_be_started_and_cancelled_without_javascript(
    site: Site, new_page: Callable[..., Page], size: int
) -> None:
    records = site.records
    sub = records.subscription(f"plain {size}")
    records.dead(sub.id, size)
    page = new_page(java_script_enabled=False)
    page.allow("422")  # type: ignore[attr-defined]
    page.goto("/dlq")
    open_menu(page, "Subscription").get_by_role("searchbox").fill(f"plain {size}")
    page.get_by_role("button", name="Find", exact=True).click()
    page.get_by_role("radio", name=f"plain {size}").check()
    page.get_by_role("button", name="Apply").click()
    page.get_by_test_id("replay-all").click()
    page.wait_for_url("**/replays/*")
    expect(page.get_by_test_id("count-dead")).to_have_text(str(size))
    page.get_by_label("Reason").fill("repaired")
    if size > 100:
        page.get_by_label(f"Type {size} to confirm").fill("1")
        page.get_by_test_id("replay-start").click()
        expect(page.locator("#fault-confirm")).to_be_visible()
        page.get_by_label(f"Type {size} to confirm").fill(str(size))
    page.get_by_test_id("replay-start").click()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Running")
    page.get_by_role("link", name="Cancel…").click()
    page.get_by_role("button", name="Stop it").click()
    expect(page.get_by_test_id("replay-state")).to_contain_text("Cancelled")
    expect(page.get_by_test_id("replay-remaining")).to_have_text(str(size))


@pytest.mark.check(15)
def test_copying_gives_the_exact_id(site: Site, new_page: Callable[..., Page]) -> None:
    (delivery,) = site.records.deliveries(site.records.subscription().id)
    page = new_page(permissions=["clipboard-read", "clipboard-write"])
    page.goto(f"/deliveries/{delivery}")
    page.keyboard.press("c")
    expect(page.locator("#announce")).to_have_text("Copied")
    assert page.evaluate("navigator.clipboard.readText()") == str(delivery)


@pytest.mark.check(10)
def test_clicking_start_twice_navigates_to_the_replay_once(site, page):
    sub = site.records.subscription("clicked twice")
    site.records.dead(sub.id, 2)
    page.goto(f"/dlq?sub={sub.id}")
    page.get_by_test_id("replay-all").click()
    page.get_by_role("dialog").get_by_label("Reason").fill("receiver fixed")
    ways = page.get_by_test_id("replay-start").evaluate(
        """async (button) => {
          let ways = 0;
          navigation.addEventListener("navigate", (event) => (ways++, event.preventDefault()));
          for (const _ of [1, 2]) {
            const answered = new Promise((go, fail) => {
              button.form.addEventListener("htmx:finally:request", go);
              setTimeout(fail, 30_000, new Error("no answer"));
            });
            button.disabled = false; // as if the second click had been quicker
            button.click();
            await answered;
            await new Promise(requestAnimationFrame);
          }
          return ways;
        }"""
    )
    assert ways == 1
