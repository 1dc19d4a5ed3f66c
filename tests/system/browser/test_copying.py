"""Copied ids, payloads and commands are exact and contain no secret. Markup is escaped."""

import subprocess
from collections.abc import Callable, Iterator
from uuid import UUID

import pytest
from playwright.sync_api import Page, expect

from support.browser import ELSEWHERE
from support.dashboard import Site
from support.receiver import Receiver
from support.signatures import VERIFIERS

pytestmark = pytest.mark.check(15)

SECRETS = {
    "standard": "whsec_c2VjcmV0IHNlY3JldCBzZWNyZXQgc2VjcmV0",
    "stripe": "whsec_of_the_other_two_kinds",
    "prefixed": "whsec_of_the_other_two_kinds",
}
PAYLOAD = (
    b'{"said": "it\'s \\"quoted\\" $(id) `id` ${HOME} \\\\ !!",\n'
    b'  "number": 12345678901234567, "markup": "<img src=x onerror=alert(1)>", "u": "\xc3\xbc"}'
)
HOSTILE = "<img src=x onerror=alert(1)>\"'</script>"


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as found:
        yield found


@pytest.fixture
def page(new_page: Callable[..., Page]) -> Page:
    """An operator's page that may read back what was copied."""
    return new_page(permissions=["clipboard-read", "clipboard-write"])


def copied(page: Page) -> str:
    return str(page.evaluate("navigator.clipboard.readText()"))


def reveal(page: Page, delivery: UUID) -> None:
    page.goto(f"/deliveries/{delivery}?tab=payload")
    page.get_by_role("button", name="Reveal").click()
    expect(page.locator(".curl pre")).to_contain_text("curl")


@pytest.mark.parametrize("scheme", SECRETS)
def test_a_copied_command_delivers_the_same_bytes(
    site: Site, page: Page, receiver: Receiver, scheme: str
) -> None:
    records, secret = site.records, SECRETS[scheme]
    sub = records.subscription(
        f"by hand, {scheme}", url=f"{receiver.url}/in", signature_scheme=scheme, secret=secret
    )
    (delivery,) = records.deliveries(sub.id)
    records.give_payload(delivery, PAYLOAD)
    records.send(delivery, 503)
    reveal(page, delivery)
    page.get_by_role("button", name="Copy as curl").click()
    expect(page.locator("#announce")).to_have_text("Copied")
    command = copied(page)
    assert secret not in command
    environ = {"PATH": "/usr/bin:/bin", "WEBHOOK_SECRET": secret, "HOME": "/nowhere"}
    subprocess.run(
        ["bash", "-euc", command], env=environ, check=True, capture_output=True, timeout=30
    )
    (received,) = receiver.requests
    assert received.body == PAYLOAD
    VERIFIERS[scheme](received, secret)
    expect(page.locator("[id^=sent-]")).to_have_text(PAYLOAD.decode(), use_inner_text=False)


def test_payload_is_copied_byte_for_byte(site: Site, page: Page) -> None:
    (delivery,) = site.records.deliveries(site.records.subscription("copied").id)
    site.records.give_payload(delivery, PAYLOAD)
    reveal(page, delivery)
    page.get_by_role("button", name="Copy the payload").click()
    expect(page.locator("#announce")).to_have_text("Copied")
    assert copied(page).encode() == PAYLOAD
    assert '"number": 12345678901234567' in page.get_by_test_id("payload").inner_text()


@pytest.mark.parametrize("payload", [b'{"a": 1,\r\n "b": 2}\r\n', b"\n  a,b\r\n1,2\r\n\n"])
def test_a_copy_keeps_line_endings_and_outer_spaces(site, page, payload):
    sub = site.records.subscription(f"lines {len(payload)}").id
    (delivery,) = site.records.deliveries(sub)
    site.records.give_payload(delivery, payload)
    reveal(page, delivery)
    page.get_by_role("button", name="Copy the payload").click()
    expect(page.locator("#announce")).to_have_text("Copied")
    assert copied(page).encode() == payload


def test_copying_works_over_plain_http_without_the_clipboard_api(
    site: Site, page: Page, new_page: Callable[..., Page]
) -> None:
    (delivery,) = site.records.deliveries(site.records.subscription().id)
    plain = new_page(base_url=site.url.replace("127.0.0.1", ELSEWHERE))
    plain.goto(f"/deliveries/{delivery}")
    assert plain.evaluate("[isSecureContext, typeof navigator.clipboard]") == [False, "undefined"]
    plain.get_by_role("button", name="Copy the delivery's id").click()
    expect(plain.locator("#announce")).to_have_text("Copied")
    page.goto("/overview")
    page.bring_to_front()
    assert copied(page) == str(delivery)


def test_c_key_copies_the_id_of_the_focused_row(site: Site, page: Page) -> None:
    sub = site.records.subscription().id
    first, second = site.records.deliveries(sub, 2)
    page.goto(f"/deliveries?sub={sub}")
    expect(page.locator("#live-pill")).to_have_text("live")
    for key in "jjc":
        page.keyboard.press(key)
    expect(page.locator("#announce")).to_have_text(f"Copied {min(first, second)}")
    assert copied(page) == str(min(first, second))


def test_time_element_has_the_timestamp_in_milliseconds(site: Site, page: Page) -> None:
    records = site.records
    (delivery,) = records.deliveries(records.subscription().id)
    page.goto(f"/deliveries?q={delivery}")
    received = page.get_by_test_id(f"row-{delivery}").locator("time").last
    exact = records.value(
        "SELECT to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS.MS')"
        " FROM webhook_deliveries WHERE id = %s",
        delivery,
    )
    assert (received.get_attribute("title") or "").startswith(exact)
    assert received.get_attribute("datetime") == f"{exact.replace(' ', 'T')}Z"


def test_markup_in_names_and_payloads_is_escaped(site: Site, page: Page) -> None:
    records = site.records
    sub = records.subscription(HOSTILE)
    (waiting,) = records.deliveries(sub.id)
    (dead,) = records.dead(sub.id, 1)
    records.give_payload(waiting, PAYLOAD)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = %s,"
        " paused_at = fencepost_now() WHERE id = %s",
        (HOSTILE, sub.id),
    )
    dialogs: list[str] = []
    page.on("dialog", lambda dialog: dialogs.append(dialog.message))
    for path in (
        "/overview", f"/deliveries?sub={sub.id}", f"/deliveries/{waiting}", f"/dlq?sub={sub.id}",
        "/subscriptions", f"/subscriptions/{sub.id}", f"/subscriptions/{sub.id}/confirm/resume",
        f"/deliveries/{dead}/confirm/replay",
    ):  # fmt: skip
        page.goto(path)
        assert page.evaluate("document.images.length") == 0, path
    page.goto(f"/subscriptions/{sub.id}")
    expect(page.locator("main")).to_contain_text(HOSTILE)
    reveal(page, waiting)
    expect(page.get_by_test_id("payload")).to_contain_text("<img src=x onerror=alert(1)>")
    assert page.evaluate("document.images.length") == 0
    assert dialogs == []
