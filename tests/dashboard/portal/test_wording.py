"""The portal's error messages and hints for customers, and safe rendering of Markdown."""

import html
import re

import pytest
import trustme

from fencepost.deliveries import customer_wording
from fencepost.store.configuration.tenants import pause_tenant
from support import factories
from support.dashboard import assert_nothing_internal, portal_client

URL = "https://hooks.example.test/in"


@pytest.fixture
def portal(app, records):
    return portal_client(app, records)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"deadline_seconds": "99"}, "The deadline must be a number from 0.1 to 30"),
        ({"headers": "Host: a"}, "Host is a reserved header"),
        ({"success_statuses": "ok"}, "This must be a list"),
        ({"user_agent": "é"}, "The User-Agent must be"),
        ({"filter": "payload.a == #"}, "'#' does not belong here"),
        ({"filter": "payload.a == 'paid"}, "this text has no closing quote"),
        ({"filter": "payload.a >"}, "the expression ends too early"),
        ({"token_url": URL}, "The client id is missing"),
        ({"certificate_authority": "hello"}, "The certificate authority must be"),
        ({"certificate_authority": trustme.CA().private_key_pem.bytes().decode()}, "private key"),
    ],
)
def test_form_errors_use_plain_words_instead_of_api_field_names(portal, given, says):
    page = portal.post("/portal/subscriptions", data={"url": URL, **given})
    (fault,) = map(html.unescape, re.findall(r'class="fault"[^>]*>([^<]*)', page.text))
    assert says in fault
    assert not re.search(r"\w_\w|null|Fencepost", fault)


def test_certificate_authority_survives_an_edit(portal, records):
    pem = trustme.CA().cert_pem.bytes().decode()
    form = {"url": URL, "certificate_authority": f"subject=CN=a\n{pem}".replace("\n", "\r\n")}
    assert portal.post("/portal/subscriptions", data=form).status_code == 201
    sub = records.value("SELECT id FROM webhook_subscriptions")
    edited = portal.post(f"/portal/subscriptions/{sub}/update", data={"name": "n", "picked": "*"})
    assert edited.status_code == 303
    assert records.value("SELECT certificate_authority FROM webhook_subscriptions") == pem.strip()


def test_403_hint_omits_the_secret_and_redirect_hint_names_the_target(portal, records):
    assert "secret" not in customer_wording.suggest_fix_for_failure(403, "http_4xx")
    (moved,) = records.deliveries(records.subscription(tenant="acme").id)
    records.send(moved, 301)
    records.answer(moved, 1, b"", status=301, Location="https://www.example.test/in")
    page = portal.get(f"/portal/deliveries/{moved}").text
    assert "It redirects to https://www.example.test/in" in page


def test_pages_show_the_old_secrets_expiry_and_the_tenants_pause_reason(portal, records):
    sub = records.subscription(tenant="acme").id
    rotated = portal.post(f"/portal/subscriptions/{sub}/rotate-secret").text
    ends = records.value("SELECT max(expires_at) FROM webhook_signing_secrets")
    with records.conn.transaction():
        pause_tenant(records.conn, "acme", reason="An invoice is <b>overdue", actor="test")
    home, page = (portal.get(f"/portal/subscriptions{path}").text for path in ("", f"/{sub}"))
    assert all(f"{ends:%Y-%m-%d}" in each for each in (rotated, page))
    assert all("An invoice is &lt;b&gt;overdue" in each for each in (home, page))


def test_endpoint_form_shows_the_newest_payload_as_a_sample(portal, records):
    query = "SELECT webhook_publish(%s, '{\"total\": 4711}', tenant => 'acme')"
    records.value(query, "invoice.paid")
    url = re.search(r'hx-get="([^"]+/payload)"', portal.get("/portal/subscriptions/new").text)[1]
    assert "4711" in portal.get(url).text


def test_the_documentation_renders_markdown_and_makes_an_example(portal, records):
    text = (
        "Was **paid**. <script>alert(1)</script>\n\n# More\n\n[a](javascript:alert(1))"
        " ![b](https://example.test/b.png) [c](https://example.test/c)\n\n| x |\n|--:|\n| 1 |"
    )
    schema = {"properties": {"at": {"type": "string", "format": "date", "description": "`UTC`"}}}
    factories.describe(records.conn, "invoice.paid", text, schema=schema)
    page = portal.get("/portal/docs").text
    for wanted in ("<strong>paid</strong>", "&lt;script&gt;", "<code>UTC</code>", "2026-01-02"):
        assert wanted in page
    assert 'href="https://example.test/c" target="_blank"' in page
    assert "GET    /api/v1/events/{id}" in page
    hidden = (
        "<script>alert",
        'href="javascript',
        "<img",
        "style=",
        "**",
        "stripe",
        "standard-webhooks",
    )
    assert_nothing_internal(page, *hidden)
    records.subscription(tenant="acme", signature_scheme="stripe")
    assert "stripe" in portal.get("/portal/docs").text
