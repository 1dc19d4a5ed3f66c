"""The portal inside the example application, and alone, with a real worker."""

import json
import re
import subprocess

import pytest
from playwright.sync_api import expect

from fencepost.demo import shop
from fencepost.resources import resource_path
from support.browser import ELSEWHERE, TELL_VIOLATIONS, Watched, launch_options
from support.dashboard import assert_nothing_internal, portal_link
from support.ports import free_port
from support.programs import Program, wait_for_workers
from support.receiver import Answer, Receiver, in_turn
from support.waiting import eventually

pytestmark = pytest.mark.check(13)


@pytest.fixture(scope="session")
def origin():
    """The example application's origin. ``localhost`` makes the portal cross-site."""
    return f"http://localhost:{free_port()}"


@pytest.fixture(scope="session")
def sender(make_site, origin):
    site = make_site(
        "portal",
        FENCEPOST_ALLOW_HTTP="1",
        FENCEPOST_TENANT_ALLOW_NETWORKS="127.0.0.0/8",
        FENCEPOST_PORTAL_ORIGINS=origin,
    )
    with site.records.conn.transaction():
        own = {"FENCEPOST_TOKEN": shop.create_shop_api_token(site.records.conn, actor="test")}
    own |= {"FENCEPOST_URL": site.url, "SHOP_DATABASE_URL": site.environ["FENCEPOST_DATABASE_URL"]}
    example = shop.shop_process_spec(site.environ | own, int(origin.rpartition(":")[2]), None)
    with (
        Program(site.environ, site.log.with_name("worker"), name="w"),
        site.log.with_name("shop").open("w") as log,
        subprocess.Popen(example.argv, env=example.environ, stdout=log, stderr=log) as process,
    ):
        try:
            wait_for_workers(site.records.conn, 1)
            eventually(lambda: "Running on" in site.log.with_name("shop").read_text())
            yield site
        finally:
            process.terminate()


@pytest.fixture
def strict_page(playwright, tmp_path, sender, origin):
    """A page of a Chromium whose user chose "Block third-party cookies"."""
    (tmp_path / "Default").mkdir()
    preferences = {"profile": {"cookie_controls_mode": 1}}
    (tmp_path / "Default" / "Preferences").write_text(json.dumps(preferences))
    # A frame may not take the focus before it was used.
    watched = Watched(allowed=["Blocked autofocusing"])
    with playwright.chromium.launch_persistent_context(tmp_path, **launch_options()) as context:
        context.set_default_timeout(60_000)
        context.add_init_script(TELL_VIOLATIONS)
        context.on("page", lambda page: watched.watch(page, sender.url, origin))
        page = context.new_page()
        page.allow = watched.allowed.extend
        page.allow(["status 429", "a status of 429"])  # streams of pages just left
        yield page
    assert watched.faults == []


def tab_to(frame, target):
    expect(target).to_be_visible()
    for _ in range(100):
        if target.evaluate("(element) => element === document.activeElement"):
            return
        frame.page.keyboard.press("Tab")
    pytest.fail(f"The keyboard does not reach {target}")


def follow(frame, target):
    """Press Enter on an element, and wait for the page that it leads to."""
    tab_to(frame, target)
    with frame.expect_navigation():
        frame.page.keyboard.press("Enter")


def six_steps(frame, records, publish, details):
    def button(name):
        return frame.get_by_role("button", name=name, exact=True)

    def shows(test_id, text):
        expect(frame.get_by_test_id(test_id)).to_contain_text(text)
        assert_nothing_internal(frame.content())
        assert frame.evaluate("document.documentElement.scrollWidth <= innerWidth")

    def wait_for(state):
        query = "SELECT current_state FROM webhook_deliveries WHERE event_id = %s"
        eventually(lambda: records.value(query, event) == state)

    with Receiver() as receiver:
        tab_to(frame, frame.get_by_label("Endpoint URL"))
        frame.page.keyboard.type(receiver.url)
        follow(frame, button("Add endpoint"))
        shows("secret", "whsec_")

        follow(frame, button("Send test event"))
        expect(frame.get_by_test_id("test-result")).to_have_attribute("data-outcome", "delivered")

        receiver.script = in_turn(Answer(422, body=b"No such route"))
        event = publish()
        wait_for("DLQ")

        follow(frame, frame.get_by_role("navigation", name="Main").get_by_text("Event log"))
        line = frame.get_by_test_id("line").filter(has_text="invoice.paid").first
        tab_to(frame, line.locator("summary"))
        frame.page.keyboard.press("Enter")
        if details == "All attempts":  # only a script loads the attempt into the line
            expect(line.locator(".headers > summary").first).to_have_css("display", "list-item")
        follow(frame, line.get_by_role("link", name=details))
        shows("explanation", re.compile("your server answered 422", re.IGNORECASE))
        shows("answer", "No such route")

        receiver.script = in_turn(200)

        follow(frame, button("Replay"))
        wait_for("DELIVERED")
        assert len(receiver.requests) == 3


def embedded(page, url):
    """Open a page of the example, and return its frame once that has logged in."""
    page.goto(url)
    expect(page.frame_locator("iframe").get_by_role("navigation", name="Main")).to_be_visible()
    (frame,) = page.main_frame.child_frames
    frame.wait_for_load_state()
    return frame


def end_sessions(records, tenant):
    records.conn.execute("DELETE FROM webhook_tenant_sessions WHERE tenant = %s", (tenant,))


@pytest.mark.parametrize(("width", "tenant"), [(1280, "acme"), (390, "globex")])
def test_customer_adds_an_endpoint_and_replays_in_a_cross_site_frame(
    strict_page, sender, origin, width, tenant
):
    page, records = strict_page, sender.records
    records.conn.execute(
        "UPDATE webhook_subscriptions SET removed_at = now() WHERE removed_at IS NULL"
    )
    page.set_viewport_size({"width": width, "height": 740})
    frame = embedded(page, f"{origin}/{tenant}/webhooks")
    kept = frame.evaluate("document.cookie = 'a=1; secure; samesite=none'; document.cookie")
    assert "a=1" not in kept  # only partitioned cookies are allowed, such as the time zone
    expect(frame.get_by_text("Log out")).to_have_count(0)

    def pay():
        assert page.request.post(f"{origin}/{tenant}/invoices").ok
        query = "SELECT id FROM webhook_events WHERE tenant = %s ORDER BY id DESC LIMIT 1"
        return records.value(query, tenant)

    six_steps(frame, records, pay, "All attempts")
    expect(frame.get_by_test_id("delivery-state")).to_contain_text("Delivered")
    eventually(lambda: frame.evaluate("Math.abs(document.body.offsetHeight - innerHeight) <= 1"))
    query = "SELECT actor FROM webhook_operator_actions WHERE action ~ 'y.replay' AND tenant = %s"
    assert re.fullmatch(rf"guest {tenant}/u\d+ \(.+ admin\)", records.value(query, tenant))

    page.get_by_role("button", name="Log out").press("Enter")
    expect(page.get_by_text("You are logged out")).to_be_visible()
    assert not records.value(
        "SELECT count(*) FROM webhook_tenant_sessions WHERE tenant = %s", tenant
    )


def test_two_tabs_keep_their_tenants_and_forms_when_sessions_end(strict_page, sender, origin):
    records, pages = sender.records, {"acme": strict_page, "globex": strict_page.context.new_page()}
    strict_page.allow(["401", "Unauthorized"])
    frames = {name: embedded(page, f"{origin}/{name}/webhooks") for name, page in pages.items()}
    for name, frame in frames.items():
        frame.goto(frame.url + "/new")
        frame.get_by_label("Endpoint URL").fill(f"https://{name}.example.test/in")
    end_sessions(records, "acme")
    for name, frame in frames.items():
        pages[name].bring_to_front()
        frame.get_by_role("button", name="Add endpoint").click()
        expect(frame.get_by_test_id("secret")).to_be_visible()
        query = "SELECT array_agg(tenant) FROM webhook_subscriptions WHERE name = %s"
        assert records.value(query, f"{name}.example.test") == [name]

    frame = frames["globex"]
    end_sessions(records, "globex")
    frame.get_by_role("link", name="Done").click()  # a link survives the new login
    expect(frame.get_by_role("heading", name="globex.example.test")).to_be_visible()
    frame.wait_for_load_state()
    frame.get_by_text("More", exact=True).click()
    frame.get_by_role("link", name="Pause").click()
    frame.get_by_label("Reason").fill("moving house")
    end_sessions(records, "globex")
    frame.get_by_role("button", name="Pause", exact=True).click()  # so does a form in a dialog
    expect(frame.get_by_test_id("paused")).to_contain_text("moving house")


def test_logging_out_of_the_application_takes_the_payload_off_the_screen(
    strict_page, sender, origin
):
    page, records = strict_page, sender.records
    page.allow(["401", "Unauthorized", "Error"])
    event = records.value("SELECT webhook_publish('note.shown', '{}', tenant => 'globex')")
    frame = embedded(page, f"{origin}/globex/webhooks")
    frame.goto(frame.url.replace("subscriptions", f"events/{event}"))
    expect(frame.get_by_test_id("payload")).to_be_visible()
    page.route(f"{origin}/**", lambda route: route.fulfill(status=401))
    end_sessions(records, "globex")
    expect(frame.get_by_role("heading", name="You are logged out")).to_be_visible(timeout=20_000)


def test_neither_an_outage_nor_back_blanks_the_frame(strict_page, sender, origin):
    page = strict_page
    page.allow(["ERR_FAILED"])
    frame = embedded(page, f"{origin}/acme/webhooks")
    frame.goto(frame.url + "/new")
    frame.get_by_label("Endpoint URL").fill("https://back.example.test/in")
    page.route(f"{sender.url}/**", lambda route: route.abort())
    frame.get_by_role("button", name="Add endpoint").click()
    expect(frame.locator("#alerts")).to_contain_text("nothing was saved")
    page.unroute(f"{sender.url}/**")
    frame.get_by_role("button", name="Add endpoint").click()
    expect(frame.get_by_test_id("secret")).to_be_visible()
    follow(frame, frame.get_by_role("link", name="Done"))
    page.evaluate("history.back()")
    expect(frame.get_by_label("Endpoint URL")).to_be_visible()


def test_the_frame_comes_back_after_a_click_during_an_outage(strict_page, sender, origin):
    page, waiting = strict_page, strict_page.get_by_text("Trying again")
    page.allow(["ERR_FAILED", "Failed to fetch"])
    page.set_viewport_size({"width": 1280, "height": 360})
    frame = embedded(page, f"{origin}/acme/webhooks")
    frame.goto(frame.url.replace("/subscriptions", "/events"))
    alarm, tab = frame.locator("#alerts"), frame.get_by_role("link", name="Replays")
    page.route(f"{sender.url}/**", lambda route: route.abort())
    frame.locator("#lines").dispatch_event("retry")
    expect(alarm).to_contain_text("Could not refresh")
    expect(alarm).to_be_in_viewport()
    assert alarm.bounding_box()["y"] > tab.bounding_box()["y"] + tab.bounding_box()["height"]
    tab.click()
    expect(waiting).to_be_visible(timeout=60_000)
    page.unroute(f"{sender.url}/**")
    expect(waiting).to_have_count(0, timeout=60_000)
    expect(page.frame_locator("iframe").locator(".nav [aria-current]")).to_have_text("Event log")


def test_only_the_host_page_can_set_the_frames_theme(strict_page, origin):
    page = strict_page
    frame = embedded(page, f"{origin}/acme/webhooks")
    font = (resource_path("static") / "vendor/inter-6.0.3.woff2").read_bytes()
    page.route(f"{origin}/font", lambda route: route.fulfill(body=font))
    look = {"accent": "#ff0000", "background": "#112233", "font": "serif", "fontUrl": "/font"}
    page.evaluate("(look) => portal.update({theme: 'dark', look})", look)
    expect(frame.locator("html")).to_have_attribute("data-theme", "dark")
    frame.evaluate("postMessage({portal: 'look', look: {theme: 'light'}}, '*')")
    page.evaluate("postMessage({portal: 'height', height: 1}, '*')")
    follow(frame, frame.get_by_role("link", name="API", exact=True))
    expect(frame.locator("html")).to_have_attribute("data-theme", "dark")
    expect(frame.locator("body")).to_have_css("background-color", "rgb(17, 34, 51)")
    expect(frame.locator("body")).to_have_css("font-family", "Host, serif")
    expect(frame.locator(".primary")).to_have_css("background-color", "rgb(255, 0, 0)")
    eventually(lambda: frame.evaluate("[...document.fonts].some((each) => each.family === 'Host')"))

    page.evaluate("history.back()")
    expect(frame.get_by_role("link", name="Endpoints")).to_have_attribute("aria-current", "page")
    page.reload()
    expect(page.frame_locator("iframe").get_by_role("navigation", name="Main")).to_be_visible()


def test_frame_on_an_unlisted_origin_does_not_consume_the_link(browser, sender):
    link = sender.url + portal_link(sender.records, "initech")
    html = f'<iframe src="{link}"></iframe>'.encode()
    script = in_turn(Answer(headers={"Content-Type": "text/html"}, body=html))
    with Receiver(script) as other, browser.new_context() as context:
        page = context.new_page()
        page.goto(other.url)
        page.goto(link)
        page.get_by_role("button", name="Continue").click()
        page.wait_for_url("**/subscriptions")
        page.go_back()
        assert page.url.startswith(other.url)  # the link has left the history


def test_customer_adds_an_endpoint_and_replays_without_javascript_or_tls(new_page, sender):
    base_url, records = sender.url.replace("127.0.0.1", ELSEWHERE), sender.records
    page = new_page(None, at=sender, base_url=base_url, java_script_enabled=False)
    page.goto(portal_link(records, "umbrella"))
    follow(page.main_frame, page.get_by_role("button", name="Continue"))
    query = "SELECT webhook_publish('invoice.paid', '{}', tenant => 'umbrella')"
    six_steps(page.main_frame, records, lambda: records.value(query), "Show the details")
    page.reload()
    expect(page.get_by_test_id("delivery-state")).to_contain_text("Delivered")


def test_embed_script_logs_an_unlisted_origin_to_the_console(browser, sender):
    link = sender.url + portal_link(sender.records, "initech")
    html = (
        f'<body><script src="{sender.url}/portal/embed.js"></script>'
        f'<script>WebhookPortal.mount(document.body, {{link: () => "{link}"}})</script>'
    )
    script = in_turn(Answer(headers={"Content-Type": "text/html"}, body=html.encode()))
    with Receiver(script) as other, browser.new_context() as context:
        page = context.new_page()
        with page.expect_console_message(lambda said: f"Is {other.url} among" in said.text):
            page.goto(other.url)
