"""White-labelling: custom header names and signatures, and no mention of Fencepost."""

import html
import json
import re
from urllib.parse import parse_qs, unquote

import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.expressions.bodies import encode_request_body
from fencepost.receiver import Custom, verify
from fencepost.store.access.identities import create_token
from fencepost.store.configuration.subscriptions import get_subscription, pause_subscription
from fencepost.worker.worker import Worker
from support.commands import Commands
from support.dashboard import portal_client
from support.example_pages import portal_page_paths
from support.receiver import Receiver
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow

ACME = {
    "header_prefix": "X-Acme-",
    "event_type_header": "X-Acme-Event",
    "user_agent": "Acme-Hookshot/2",
    "signature_scheme": "custom",
    "signature_header": "X-Acme-Signature",
    "standard_signature": 1,
    "retry_preset": "standard-webhooks",
}
URL = "https://a.example/in"


@pytest.fixture
def app(make_app):
    return make_app(**ACME)


@pytest.fixture
def fencepost(environ, db_url):
    return Commands(lambda url, **more: environ(url, **ACME | more), db_url)


def token(records, role="admin", **terms):
    with records.conn.transaction():
        _, text = create_token(records.conn, role, role=role, life=None, actor="dana", **terms)
    return {"Authorization": f"Bearer {text}"}


def test_events_test_events_and_notices_never_mention_fencepost(app, records, settings, db_url):
    portal, other = portal_client(app, records), records.subscription("other", tenant="acme")
    with Receiver() as receiver:
        form = {"url": receiver.url, "signature_scheme": "custom", "standard_signature": "1"}
        form["picked"] = ["*", "webhook.endpoint.*"]
        page = portal.post("/portal/subscriptions", data=form).text
        (secret,) = re.findall(r'id="secret"[^>]*>([^<]+)', page)
        id_ = records.value("SELECT id FROM webhook_subscriptions WHERE name <> 'other'")
        with records.conn.transaction():
            pause_subscription(records.conn, other.id, actor="dana")
        portal.post(f"/portal/subscriptions/{id_}/test")
        records.conn.execute("SELECT webhook_publish('invoice.paid', '{}', tenant => 'acme')")
        with WorkerThread(Worker(settings(db_url, **ACME))):
            requests = receiver.wait_for(3)
            eventually(
                lambda: records.value(
                    "SELECT count(*) = 3 FROM webhook_deliveries WHERE current_state = 'DELIVERED'"
                )
            )
    assert get_subscription(records.conn, id_).retry_preset == "standard-webhooks"
    types = {each.header("X-Acme-Event"): json.loads(each.body).get("type") for each in requests}
    assert types == {name: name for name in ("webhook.test", "webhook.endpoint.paused")} | {
        "invoice.paid": None
    }
    for each in requests:
        assert "fencepost" not in repr(each).lower()
        assert (each.header("User-Agent"), each.header("X-Acme-Attempt")) == (
            "Acme-Hookshot/2",
            "1",
        )
        verify(each.body, each.headers, secret, scheme=Custom("X-Acme-Signature"))
        verify(each.body, each.headers, secret)

    paths = ["deliveries", "events", "subscriptions", f"subscriptions/{id_}"]
    for each in requests:
        paths += (
            f"events/{each.header('webhook-id')}",
            f"deliveries/{each.header('X-Acme-Delivery')}",
        )
    customer = token(records, "customer", tenant="acme")
    for path in paths:
        assert not mentions(portal.get(f"/portal/{path}").text), path
        answer = app.test_client().get(f"/api/v1/{path}", headers=customer)
        assert (answer.status_code, mentions(answer.text)) == (200, []), path
    for glob, count in (("webhook.test", 1), ("webhook.*", 2)):
        found = app.test_client().get(f"/api/v1/deliveries?type={glob}", headers=customer)
        assert len(found.json["data"]) == count
    scope = {"filter": {"type": "webhook.endpoint.*", "state": "delivered"}}
    draft = app.test_client().post("/api/v1/replays", json=scope, headers=token(records)).json
    assert (draft["matched"], DeliveryFilter.from_json(draft["filter"]).as_sent) == (1, True)
    assert not mentions(app.test_client().get("/openapi.json").text)


def mentions(page):
    return re.findall(r".{0,60}fencepost.{0,30}", page, re.IGNORECASE)


def test_portal_pages_and_assets_never_mention_fencepost(app, records):
    page_paths, portal = portal_page_paths(records), portal_client(app, records)
    assets = {"/portal/embed.js"}
    for path in (path for paths in page_paths.values() for path in paths):
        page = portal.get(path, follow_redirects=True, headers={"Sec-Fetch-Dest": "iframe"})
        assert not mentions(f"{page.headers}{page.text}"), path
        assert not mentions(portal.get(path, follow_redirects=True).text), path
        assert not mentions(page.request.headers["Cookie"])
        assets.update(re.findall(r'"(/portal/static/[^"]+\.(?:js|css))"', page.text))
    assert any("/frame." in path for path in assets)
    for path in assets:
        assert not mentions(portal.get(path).text), path


@pytest.mark.parametrize(
    "fields", [{"headers": {"webhook-id": "1"}}, {"url": "https://10.0.0.1/"}, {"filter": "a +"}]
)
def test_validation_errors_never_mention_fencepost(app, records, fields):
    customer, body = token(records, "customer", tenant="acme"), {"name": "a", "url": URL} | fields
    answer = app.test_client().post("/api/v1/subscriptions", json=body, headers=customer)
    assert (answer.status_code, mentions(f"{answer.headers}{answer.text}")) == (422, [])


def test_switching_to_the_standard_scheme_and_back_keeps_the_secret(app, records, fencepost):
    file = {"subscriptions": [{"name": "a", "tenant": "acme", "url": URL, "secret": "deadbeef"}]}
    fencepost.run("apply", "-f", "-", stdin=json.dumps(file))
    portal, path = (
        portal_client(app, records),
        f"/subscriptions/{records.value('SELECT id FROM webhook_subscriptions')}",
    )
    shown = html.unescape(portal.post(f"/portal{path}/reveal-secret").text)
    assert "whsec_ZGVhZGJlZWY=" in shown
    customer, api = token(records, "customer", tenant="acme"), app.test_client()

    def choose(scheme):
        return api.patch(f"/api/v1{path}", json={"signature_scheme": scheme}, headers=customer)

    assert choose("github").status_code == 403
    assert choose("standard").json["signature_header"] is None
    assert fencepost.run("subscription", "reveal-secret", "a").stdout == "whsec_ZGVhZGJlZWY=\n"
    key = fencepost.run("keys", "public").stdout.strip()
    exported = fencepost.run("export", "--seal-for", key).stdout
    assert "1 unchanged" in fencepost.run("apply", "-f", "-", stdin=exported).stdout
    assert choose("custom").json["signature_header"] == "X-Acme-Signature"
    assert fencepost.run("subscription", "reveal-secret", "a").stdout == "deadbeef\n"


def test_scheme_change_obeys_the_standard_signature_checkbox(app, records):
    sub = records.subscription(tenant="acme")
    form = {"name": "a", "signature_scheme": "custom"}
    portal_client(app, records).post(f"/portal/subscriptions/{sub.id}/update", data=form)
    signature = get_subscription(records.conn, sub.id).signature_format
    assert (signature.header, signature.with_standard) == ("X-Acme-Signature", False)


def test_a_revealed_secret_says_when_it_does_not_sign_yet(app, records, fencepost):
    id_ = fencepost.json("subscription", "add", "a", URL, "--tenant", "acme")["id"]
    portal = portal_client(app, records)
    for is_rotating in (False, True):
        page = portal.post(f"/portal/subscriptions/{id_}/reveal-secret").text
        said = fencepost.run("subscription", "reveal-secret", "a").stderr
        assert ("accept both" in page, "accept both" in said) == (is_rotating, is_rotating)
        fencepost.run("subscription", "rotate-secret", "a")


def test_apply_uses_the_default_signature_only_for_new_subscriptions(fencepost, environ, db_url):
    plain = Commands(environ, db_url)
    entries = [{"name": "a", "url": URL}, {"name": "b", "url": URL, "signature_scheme": "stripe"}]
    plain.run("apply", "-f", "-", stdin=json.dumps({"subscriptions": entries}))
    file = json.dumps({"subscriptions": [*entries, {"name": "c", "url": URL}]})
    for _ in range(2):
        fencepost.run("apply", "-f", "-", stdin=file)
    subs = fencepost.json("subscription", "list")["data"]
    assert {one["name"]: (one["signature_scheme"], one["signature_header"]) for one in subs} == {
        "a": ("standard", None), "b": ("stripe", None), "c": ("custom", "X-Acme-Signature"),
    }  # fmt: skip
    exported = fencepost.run("export").stdout
    for commands in (fencepost, plain):
        assert "3 unchanged" in commands.run("apply", "-f", "-", stdin=exported).stdout


def test_publish_loop_is_detected_with_a_custom_header_prefix(app, records):
    (delivery,) = records.deliveries(records.subscription().id, 1)
    headers = token(records) | {"X-Acme-Delivery": str(delivery)}
    assert (
        app.test_client().post("/api/v1/events/a", json={}, headers=headers).json["code"] == "loop"
    )


def test_transformed_body_is_sent_with_the_chosen_content_type(fencepost, settings, db_url):
    bodies = {
        "application/x-www-form-urlencoded": '{"to": payload.to, "n": [1, true], "no": null}',
        "application/cloudevents+json": '{"subject": event.refs.order}',
        "text/xml": '"<to>" + payload.to + "</to>"',
    }
    with Receiver() as receiver:
        for name, text in bodies.items():
            flags = ("--transform", text, "--transform-content-type", name)
            fencepost.run("subscription", "add", name, receiver.url, *flags)
        fencepost.run("publish", "a", "--data", '{"to": "é &"}', "--ref", "order:7")
        with WorkerThread(Worker(settings(db_url))):
            got = {each.header("Content-Type"): each.body.decode() for each in receiver.wait_for(3)}
    form, *others = map(got.get, bodies)
    assert parse_qs(form, keep_blank_values=True) == {"n": ["1", "true"], "no": [""], "to": ["é &"]}
    assert others == ['{"subject":"7"}', "<to>é &</to>"]


def test_form_encoding_puts_nested_fields_in_brackets():
    value = {"to": {"city": "Ulm"}, "lines": [{"sku": 7}, {"sku": 8}]}
    _, body = encode_request_body(value, "application/x-www-form-urlencoded")
    assert unquote(body) == "lines[0][sku]=7&lines[1][sku]=8&to[city]=Ulm"
