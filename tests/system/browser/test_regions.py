"""A page region that fails to refresh keeps its content, and the page shows the error."""

import re
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from support.dashboard import Site, portal_link
from support.records import PASSWORD
from support.transitions import make_failing


@pytest.mark.parametrize("status", [500, 503, 404])
def test_failed_refresh_keeps_the_regions_content_and_shows_an_alert(
    site: Site, new_page: Callable[..., Page], status: int
) -> None:
    page, records = new_page(), site.records
    page.allow(str(status))  # type: ignore[attr-defined]
    (delivery,) = records.deliveries(records.subscription().id)
    page.goto(f"/deliveries/{delivery}")
    expect(page.locator("#live-pill")).to_have_text("live")
    before = page.locator("#timeline").inner_text()
    page.route(
        "**/_f/deliveries/**",
        lambda route: route.fulfill(status=status, content_type="text/html", body="<h1>no</h1>"),
    )
    records.send(delivery, 200)
    told = re.compile(rf"Could not refresh \({status}\)\. Showing data as of \d\d:\d\d:\d\dZ\.")
    expect(page.locator("#alerts")).to_contain_text(told)
    assert page.locator("#timeline").inner_text().split("\n")[0] == before.split("\n")[0]
    expect(page.locator("h1")).not_to_contain_text(["no"])
    page.unroute("**/_f/deliveries/**")
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")
    expect(page.locator("#alerts")).to_be_empty()


def test_logging_in_after_an_ended_session_returns_to_the_page(
    site: Site, new_page: Callable[..., Page]
) -> None:
    page, records = new_page(None), site.records
    page.allow("401")  # type: ignore[attr-defined]
    records.user("hopper", "viewer")
    (delivery,) = records.deliveries(records.subscription().id)
    address = f"/deliveries/{delivery}?tab=audit"
    page.goto(address)
    for _ in range(2):
        page.get_by_label("Name").fill("hopper")
        page.get_by_label("Password").fill(PASSWORD)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**{address}")
        expect(page.locator("#live-pill")).to_have_text("live")
        records.conn.execute(
            "DELETE FROM webhook_sessions s USING webhook_users u"
            " WHERE u.id = s.user_id AND u.name = 'hopper'"
        )
        records.send(delivery, 503)
        page.wait_for_url("**/login?next=**")


def test_a_regions_button_works_after_another_login(
    site: Site, new_page: Callable[..., Page]
) -> None:
    page, records = new_page(None), site.records
    records.user("lovelace", "operator")
    incident = make_failing(records, records.subscription("relogin").id)
    for _ in range(2):
        page.goto("about:blank")  # an open page would notice the logout, and navigate by itself
        page.context.clear_cookies()
        page.goto(f"/incidents/{incident}")
        page.get_by_label("Name").fill("lovelace")
        page.get_by_label("Password").fill(PASSWORD)
        page.keyboard.press("Enter")
        expect(page.locator("#live-pill")).to_have_text("live")
        page.evaluate(
            """() => new Promise((resolve) => {
                const region = document.querySelector("[hx-get^='/_f/incidents/']");
                region.addEventListener("htmx:after:swap", () => resolve());
                region.dispatchEvent(new CustomEvent("retry"));
            })"""
        )
    with page.expect_response("**/send-missing") as pressed:
        page.get_by_test_id("send-missing").click()
    assert pressed.value.status == 303
    page.wait_for_url("**/incidents/**")


def test_several_regions_getting_401_redirect_to_login_once(new_page: Callable[..., Page]) -> None:
    """A second redirect would abort the first, and the login page would load twice."""
    page = new_page()
    page.allow("401")  # type: ignore[attr-defined]
    page.goto("/overview")
    expect(page.locator("#live-pill")).to_have_text("live")
    page.evaluate(
        """() => {
            window.visited = [];
            window.refused = new Set();
            navigation.onnavigate = (event) => {
                if (event.destination.sameDocument) return;
                event.preventDefault();
                visited.push(new URL(event.destination.url).pathname);
            };
            document.addEventListener("htmx:finally:request", ({ detail: { ctx } }) => {
                if (ctx.response?.status === 401) refused.add(ctx.sourceElement.id);
            });
        }"""
    )
    page.context.clear_cookies()
    page.evaluate("document.body.dispatchEvent(new CustomEvent('live:resync'))")
    page.wait_for_function("() => ['tiles', 'charts', 'tables'].every((id) => refused.has(id))")
    assert page.evaluate("visited") == ["/login"]


def test_an_ended_session_leaves_what_was_typed_on_the_screen(
    site: Site, new_page: Callable[..., Page]
) -> None:
    page = new_page("admin")
    page.allow("401")  # type: ignore[attr-defined]
    page.goto(f"/subscriptions/{site.records.subscription().id}/edit")
    expect(page.locator("#live-pill")).to_have_text("live")
    page.locator("#name").fill("renamed")
    page.context.clear_cookies()
    page.evaluate("document.body.dispatchEvent(new CustomEvent('live:resync'))")
    expect(page.locator("#alerts")).to_contain_text("Your session has ended")
    expect(page.locator("#name")).to_have_value("renamed")


def test_a_form_that_is_sent_after_its_session_keeps_what_was_entered(
    site: Site, new_page: Callable[..., Page]
) -> None:
    page, records = new_page("admin"), site.records
    page.allow("401")  # type: ignore[attr-defined]
    page.allow("403")  # type: ignore[attr-defined]
    page.add_init_script("sessionStorage['webhooks.paused'] = '1'")  # no refresh notices it first
    sub = records.subscription("late").id
    page.goto(f"/subscriptions/{sub}/edit")
    page.locator("#name").fill("too late")
    other = page.context.new_page()
    other.goto(f"/login/{records.link()}")
    with other.expect_navigation():
        other.get_by_role("button", name="Log in").click()
    page.locator("#name").press("Enter")
    expect(page.locator("#alerts")).to_contain_text("Your session has ended")
    expect(page.locator("#name")).to_have_value("too late")

    page.goto(f"/subscriptions/{sub}")
    page.get_by_role("link", name="Pause").click()
    page.get_by_label("Reason").fill("moving house")
    page.context.clear_cookies()
    page.get_by_role("button", name="Pause", exact=True).click()
    expect(page.locator("#modal-alerts")).to_contain_text("Your session has ended")
    expect(page.get_by_label("Reason")).to_have_value("moving house")

    page.goto(portal_link(records, "latecomer"))
    page.get_by_role("button", name="Continue").click()
    page.get_by_label("Endpoint URL").fill("https://late.example.test/in")
    records.conn.execute("DELETE FROM webhook_tenant_sessions WHERE tenant = 'latecomer'")
    page.get_by_role("button", name="Add endpoint").click()
    expect(page.locator("#alerts")).to_contain_text("Your session has ended")
    expect(page.get_by_label("Endpoint URL")).to_have_value("https://late.example.test/in")
