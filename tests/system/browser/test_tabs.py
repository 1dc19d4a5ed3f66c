"""Several logins in one browser: each page acts for the one that it was opened with."""

import pytest
from playwright.sync_api import expect

from support.browser import ELSEWHERE, log_out
from support.dashboard import portal_link, stop
from support.receiver import Answer, Receiver, in_turn

pytestmark = pytest.mark.check(13)


@pytest.fixture(scope="module")
def product():
    """The server of the settings page. As ``localhost`` it is another site than the portal."""
    with Receiver() as server:
        yield server, server.url.replace("127.0.0.1", "localhost")


@pytest.fixture(scope="module")
def sender(make_site, product):
    site = make_site("tabs", FENCEPOST_PORTAL_ORIGINS=product[1])
    yield site
    stop(site.process)


def click(target):
    """Chromium can send the mouse to the outer page just after a frame of another site loads."""
    expect(target).to_be_visible()
    target.dispatch_event("click")


def press(frame, name, role="button"):
    with frame.expect_navigation():
        click(frame.get_by_role(role, name=name, exact=True))


def add_endpoint(frame, records, name):
    """Submit the open form, and return the tenant that got the endpoint."""
    frame.get_by_label("Endpoint URL").fill(f"https://{name}.example.test/in")
    press(frame, "Add endpoint")
    query = "SELECT tenant FROM webhook_subscriptions WHERE name = %s"
    return records.value(query, f"{name}.example.test")


def test_cross_site_frames_each_keep_their_own_tenant(browser, sender, product):
    (server, origin), records = product, sender.records
    terms = [("acme", False), ("globex", False), ("acme", True)]
    links = [sender.url + portal_link(records, name, read_only=only) for name, only in terms]
    html = "".join(f'<iframe src="{link}" width="100%" height="700"></iframe>' for link in links)
    server.script = in_turn(Answer(headers={"Content-Type": "text/html"}, body=html.encode()))
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(origin)
        acme, globex, reader = (each.content_frame() for each in page.query_selector_all("iframe"))
        for frame in (acme, globex, reader):
            frame.wait_for_url("**/subscriptions")

        assert add_endpoint(acme, records, "first") == "acme"
        assert add_endpoint(globex, records, "second") == "globex"
        press(acme, "Endpoints", "link")
        reader.goto(reader.url)
        for frame in (acme, reader):
            expect(frame.locator("main")).to_contain_text("first.example.test")
            expect(frame.locator("main")).not_to_contain_text("second")
        expect(reader.get_by_test_id("read-only")).to_be_visible()
        expect(acme.get_by_test_id("read-only")).to_have_count(0)

        sub = records.value("SELECT id FROM webhook_subscriptions WHERE tenant = 'acme'")
        press(acme, "first.example.test", "link")
        expect(acme.get_by_test_id("live-pill")).to_have_text("live")
        (sent,) = records.deliveries(sub, event_type="by.stream")
        records.send(sent, 200)
        expect(acme.locator("main")).to_contain_text("by.stream")

        acme.get_by_text("More", exact=True).click()
        acme.get_by_role("link", name="Pause").click()
        acme.get_by_role("dialog").get_by_role("button", name="Pause", exact=True).click()
        expect(acme.locator("main").get_by_role("link", name="Resume")).to_be_visible()
        expect(acme.locator("main")).to_contain_text("Paused")
        assert (
            records.value("SELECT state FROM webhook_subscriptions WHERE id = %s", sub) == "paused"
        )

        records.give_payload(sent, payload := b'"%s"' % (b"x" * 70_000))
        acme.goto(f"{acme.url.partition('/subscriptions')[0]}/deliveries/{sent}")
        with page.expect_download() as download:
            click(acme.locator('a[href$="/payload"]').first)
        assert download.value.path().read_bytes() == payload


def test_tabs_without_javascript_or_tls_each_keep_their_own_tenant(new_page, sender):
    base_url, records = sender.url.replace("127.0.0.1", ELSEWHERE), sender.records
    first = new_page(None, at=sender, base_url=base_url, java_script_enabled=False)
    second, bookmark = first.context.new_page(), first.context.new_page()
    first.goto(portal_link(records, "initech"))
    press(first, "Continue")
    bookmark.goto("/portal/subscriptions/new")
    second.goto(portal_link(records, "umbrella"))
    press(second, "Continue")
    bookmark.reload()
    assert add_endpoint(first, records, "third") == "initech"
    assert add_endpoint(bookmark, records, "fourth") == "initech"

    log_out(first)
    assert add_endpoint(second, records, "fifth") == "umbrella"
    bookmark.goto("/portal/subscriptions")
    bookmark.set_viewport_size({"width": 360, "height": 740})
    expect(bookmark.locator(".who")).to_have_text("umbrella")
    expect(bookmark.locator(".who")).to_be_in_viewport(ratio=1)


def test_page_from_an_earlier_login_cannot_act_as_the_next_user(new_page, sender):
    sub, first = sender.records.subscription("shared").id, new_page("operator", at=sender)
    first.allow("403")
    first.goto(f"/subscriptions/{sub}/confirm/pause")
    second = first.context.new_page()
    # A live refresh that is under way during the login gets a 401, and reloads the whole page.
    second.add_init_script("sessionStorage['webhooks.paused'] = '1'")
    second.goto(f"/subscriptions/{sub}")
    third = first.context.new_page()
    third.goto(f"/login/{sender.records.link()}")
    press(third, "Log in")

    second.get_by_role("link", name="Pause").click()
    expect(second.locator("#alerts")).to_contain_text("earlier login")
    expect(second.locator("#modal")).to_be_hidden()
    with first.expect_response(lambda answer: answer.request.method == "POST") as refused:
        first.get_by_role("button", name="Pause", exact=True).click()
    assert refused.value.status == 403
    assert (
        sender.records.value("SELECT state FROM webhook_subscriptions WHERE id = %s", sub)
        == "active"
    )
