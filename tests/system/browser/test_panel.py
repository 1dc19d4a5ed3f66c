"""The side panel that shows a delivery beside its list, and the filter bar's menus."""

import pytest
from playwright.sync_api import expect

from support.browser import open_menu, violations
from support.live_site import watch
from support.waiting import eventually


@pytest.fixture
def ids(site, page):
    """Three dead letters, as the open list orders them."""
    sub = site.records.subscription("beside the list").id
    dead = sorted(map(str, site.records.dead(sub, 3)), reverse=True)
    watch(page, f"/deliveries?sub={sub}")
    return dead


def shows(page, delivery):
    expect(page.locator("#panel #delivery-id")).to_have_text(delivery)
    expect(page.locator("tr[aria-current]")).to_have_attribute("id", f"row-{delivery}")
    assert page.url.endswith(f"&open={delivery}")


@pytest.mark.check(13)
def test_j_and_k_keep_the_trail_open_and_escape_refocuses_the_row(page, ids):
    page.keyboard.press("j")
    page.keyboard.press("Enter")
    shows(page, ids[0])
    page.locator("#trail summary").click()
    expect(page.locator("#panel #lines")).to_be_visible()
    for key, place in (("j", 1), ("j", 2), ("j", 2), ("k", 1)):
        page.keyboard.press(key)
        shows(page, ids[place])
    expect(page.locator("#panel [open] #lines")).to_contain_text("DLQ")
    page.keyboard.press("r")
    expect(page.get_by_role("dialog").get_by_label("Reason")).to_be_focused()
    page.keyboard.press("Escape")
    shows(page, ids[1])
    page.keyboard.press("Escape")
    expect(page.locator("#panel")).to_be_hidden()
    expect(page.locator(f"#row-{ids[1]} [data-main]")).to_be_focused()
    assert "open=" not in page.url


@pytest.mark.check(8)
def test_panel_url_can_be_shared_and_opens_the_full_page_without_javascript(page, ids, new_page):
    page.locator(f"#row-{ids[1]} .outcome").click()
    shows(page, ids[1])
    other, plain = new_page("viewer"), new_page(java_script_enabled=False)
    other.goto(page.url)
    shows(other, ids[1])
    plain.goto(page.url)
    plain.wait_for_url(f"**/deliveries/{ids[1]}?*")


@pytest.mark.check(2)
def test_row_and_panel_update_live(site, page):
    records = site.records
    sub = records.subscription("followed").id
    (delivery,) = records.deliveries(sub)
    records.attempt(lease := records.claim(delivery))
    watch(page, f"/deliveries?sub={sub}&open={delivery}")
    shows(page, str(delivery))
    request = page.locator("#rows .span")
    before = float(request.get_attribute("x2")[:-1])
    eventually(lambda: float(request.get_attribute("x2")[:-1]) > before)
    records.settle(lease, 200)
    expect(page.locator("#rows .outcome")).to_contain_text("Delivered")
    expect(page.locator("#panel").get_by_test_id("explanation")).to_contain_text("200")
    shows(page, str(delivery))


def test_on_a_phone_a_row_leads_to_its_page(page, ids):
    page.set_viewport_size({"width": 390, "height": 800})
    page.locator(f"#row-{ids[0]} .outcome").click()
    page.wait_for_url(f"**/deliveries/{ids[0]}?*")


@pytest.mark.check(13)
def test_a_picker_takes_the_best_match_and_gives_the_focus_back(site, page):
    for tenant in ("a-picked", "picked"):
        site.records.subscription(tenant=tenant)
    page.goto("/deliveries")
    button = page.locator("[data-shows=tenant] summary")
    button.press("Enter")
    expect(page.get_by_role("searchbox", name="Find: tenant")).to_be_focused()
    page.keyboard.type("picked")
    page.keyboard.press("Enter")
    page.wait_for_url("**/deliveries?tenant=picked")
    expect(button).to_have_text("Tenant picked")
    expect(button).to_be_focused()
    expect(page.locator(".drop[open]")).to_have_count(0)


@pytest.mark.parametrize("arrives", ["during the click", "after the click"])
def test_a_pickers_late_matches_undo_no_choice(site, page, arrives):
    def let_matches_arrive():
        held.pop().continue_()
        expect(menu.locator(".htmx-request")).to_have_count(0)

    site.records.subscription(tenant="in-a-hurry")
    page.goto("/deliveries")
    menu, held = open_menu(page, "Tenant"), []
    menu.get_by_role("searchbox").fill("in-a-hur")
    choice = menu.locator("[value=in-a-hurry][data-match]")
    expect(choice).to_be_visible()
    page.route("**find_tenant=in-a-hurry*", lambda route: held.append(route))  # noqa: PLW0108
    menu.get_by_role("searchbox").fill("in-a-hurry")
    eventually(lambda: menu.locator(".htmx-request").count() and held)
    choice.hover()
    page.mouse.down()
    if arrives == "during the click":
        let_matches_arrive()
    page.mouse.up()
    if arrives == "after the click":
        let_matches_arrive()
    expect(choice).to_be_checked()
    page.wait_for_url("**/deliveries?tenant=in-a-hurry")


def test_j_opens_the_first_row_when_the_open_delivery_is_not_listed(site, page, ids):
    (other,) = site.records.deliveries(site.records.subscription("not in the list").id)
    page.goto(f"{page.url}&open={other}")
    expect(page.locator("#panel #delivery-id")).to_have_text(str(other))
    page.keyboard.press("j")
    shows(page, ids[0])


def test_typed_time_range_is_applied_only_if_valid(page):
    page.allow("422")
    page.goto("/dlq")
    menu = open_menu(page, "Any time")
    expect(menu.get_by_label("From")).to_be_focused()
    menu.get_by_label("From").fill("2026-01-02T10:00")
    page.keyboard.press("Enter")
    label = page.locator(".range [data-value]")
    expect(label).to_have_text("2026-01-02 10:00 to now")
    open_menu(page, "2026-01-02").get_by_label("To", exact=True).fill("2026-01-01T10:00")
    page.keyboard.press("Enter")
    expect(page.locator(".range .fault")).to_be_visible()
    expect(label).to_have_text("2026-01-02 10:00 to now")


@pytest.mark.check(14)
def test_panel_and_menus_have_no_axe_violations(page, ids):
    page.locator(f"#row-{ids[0]} [data-main]").click()
    page.locator("#attempt-1 summary").first.click()
    expect(page.get_by_test_id("answer")).to_be_visible()
    page.locator("#trail summary").click()
    found = violations(page)
    page.emulate_media(color_scheme="dark")
    for name in ("Subscription", "Filter", "Created", "Account"):
        open_menu(page, name)
        found += violations(page)
        page.keyboard.press("Escape")
    assert found == []
