"""A tenant's event log shows each event with its routing, and omits private event types."""

import html
import re
from datetime import timedelta

import pytest

from fencepost.dashboard.ui import unsent
from fencepost.publish import publish
from fencepost.store.history import events
from fencepost.store.sending import fanout
from support import factories, options
from support.dashboard import Api, assert_nothing_internal, portal_client
from support.records import add_minute


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def customer(app, records):
    return Api(app.test_client(), {"admin": records.token("customer", tenant="acme")})


@pytest.fixture
def send(app, records):
    def publish_one(event_type, order="1", *, tenant="acme", waits=False):
        conn, state = records.conn, app.extensions["fencepost"]
        with conn.transaction():
            id_ = publish(
                conn, event_type, {"order": f"<b>{order}"}, refs={"order": order}, tenant=tenant,
                producer=state.producer(),
            )  # fmt: skip
            if not waits:
                rows = fanout.read_outbox(conn, 9)
                fanout.fan_out(conn, [(row, None) for row in rows], worker_id="a")
                events.index_refs_for_search(conn, state.keyring, [id_])
        return str(id_)

    return publish_one


def lines(page):
    found = re.findall(r'data-testid="line"><summary>(.*?)</summary>', page.text, re.DOTALL)
    return [" ".join(html.unescape(re.sub("<[^>]*>", " ", each)).split()) for each in found]


def test_each_event_says_why_it_has_no_delivery(app, records, customer, send):
    send("invoice.paid", "early")
    sub = records.subscription("Billing", tenant="acme", event_types=["invoice.*"]).id
    send("order.created", "unwanted")
    records.conn.execute(
        "INSERT INTO webhook_filtered (event_id, subscription_id, condition) VALUES (%s, %s, %s)",
        (send("order.created", "small"), sub, options.CONDITION),
    )
    send("invoice.paid", "sent")
    send("invoice.paid", "theirs", tenant="globex")
    send("invoice.paid", "new", waits=True)

    listed = {each["refs"]["order"]: each for each in customer.get("/events")["data"]}
    assert {name: each["routing"] for name, each in listed.items()} == {
        "new": "pending", "sent": "routed", "small": "filtered", "unwanted": "not_subscribed",
        "early": "no_endpoint",
    }  # fmt: skip
    assert [each["subscription_id"] for each in listed["sent"]["deliveries"]] == [str(sub)]
    assert listed["small"]["filtered"][0]["condition"] == options.CONDITION
    for order, event in listed.items():
        assert customer.get(f"/events?q={order}")["data"] == [event]

    portal = portal_client(app, records)
    page = portal.get("/portal/events")
    assert_nothing_internal(page.text, "theirs")
    shown = "\n".join(lines(page))
    assert "early There was no endpoint at the time" in shown
    assert "unwanted No endpoint had chosen this type" in shown
    assert f"small Billing Filtered out: {options.CONDITION} is false" in shown
    assert "&lt;b&gt;early" in portal.get(f"/portal/events/{listed['early']['id']}").text


def test_event_list_is_paginated_and_filtered(api, app, records, send):
    ids = {send("a.b", str(n), tenant=("acme", None)[n % 2]) for n in range(7)}
    seen, query = [], "limit=3"
    while True:
        page = api.get(f"/events?{query}")
        seen += [each["id"] for each in page["data"]]
        if not page["next"]:
            break
        query = f"limit=3&after={page['next']}"
    assert seen == sorted(ids, reverse=True)
    for query, count in (("tenant=acme", 4), ("from=-1h", 7), ("to=-1h", 0), (f"q={seen[0]}", 1)):
        assert len(api.get(f"/events?{query}")["data"]) == count
    for query in ("tenant=a&tenant=b", "from=soon", "state=dlq", "q=%00"):
        api.get(f"/events?{query}", status=422)
    producer = Api(app.test_client(), {"admin": records.token("operator", scopes=["events"])})
    producer.get("/events", status=403)


def test_refresh_keeps_the_rows_and_links_to_newer_events(app, records, send):
    send("a.b", "first")
    portal = portal_client(app, records)
    url = re.search(r'id="lines" hx-get="([^"]+)', portal.get("/portal/events").text)[1]
    assert "newer events" not in portal.get(url).text
    send("a.b", "second")
    refreshed = portal.get(url)
    assert (len(lines(refreshed)), "newer events" in refreshed.text) == (1, True)


def test_failed_delivery_opens_with_its_last_response_and_payload(app, records):
    sub = records.subscription("Billing", tenant="acme").id
    failed, retried, sent = records.deliveries(sub, 3)
    for delivery, status in ((failed, 404), (retried, 503), (sent, 200)):
        records.send(delivery, status)
    records.give_payload(failed, b'{"invoice": 4711}')
    records.answer(failed, 1, b"No such route", status=404)
    now = records.value("SELECT fencepost_now()")
    add_minute(records, sub, now - timedelta(hours=3), ended=3, delivered=3)
    add_minute(records, sub, now - timedelta(minutes=2), ended=1, failed=1)
    portal = portal_client(app, records)

    for show, state in (("failed", "Failed"), ("retrying", "Retrying")):
        (line,) = lines(portal.get(f"/portal/events?show={show}"))
        assert line.startswith(state)
    page = portal.get(f"/portal/deliveries/{failed}").text
    assert page.index("<details open>") < page.index("No such route") < page.index("4711")
    part = portal.get(f"/portal/_f/deliveries/{failed}/answer").text
    assert all(text in part for text in ("No such route", "4711", "Check the path", "Replay"))
    home = portal.get("/portal/subscriptions").text
    for text in ("75.0", "3 of 3 attempts succeeded", "0 of 1 attempt succeeded"):
        assert text in home


def test_private_event_types_reach_only_tenants_with_the_feature(api, app, records, customer, send):
    for name, fields in (
        ("a.open", {}),
        ("a.inner", {"internal": True}),
        ("a.beta", {"feature": "beta"}),
    ):
        api.post("/event-types", json={"name": name, **fields}, status=201)
    api.post("/tenants", json={"tenant": "globex", "features": ["beta"]}, status=201)
    for tenant in ("acme", "globex", "*"):
        records.subscription(tenant, tenant=tenant)
    ids = {
        (name, tenant): send(f"a.{name}", tenant=tenant)
        for name in ("open", "inner", "beta")
        for tenant in ("acme", "globex")
    }
    query = (
        "SELECT s.name, array_agg(DISTINCT d.event_type) FROM webhook_deliveries d"
        " JOIN webhook_subscriptions s ON s.id = d.subscription_id GROUP BY 1"
    )
    assert dict(records.conn.execute(query).fetchall()) == {
        "acme": ["a.open"], "globex": ["a.beta", "a.open"], "*": ["a.beta", "a.inner", "a.open"],
    }  # fmt: skip

    assert [each["event_type"] for each in customer.get("/events")["data"]] == ["a.open"]
    assert [each["name"] for each in customer.get("/event-types")["data"]] == ["a.open"]
    portal, (sub,) = portal_client(app, records), customer.get("/subscriptions")["data"]
    for name in ("inner", "beta"):
        customer.get(f"/events/{ids[name, 'acme']}", status=404)
        assert portal.get(f"/portal/_f/events/{ids[name, 'acme']}/payload").status_code == 404
        for caller in (customer, api):
            test = {"event_type": f"a.{name}"}
            caller.post(f"/subscriptions/{sub['id']}/test", json=test, status=422)
    for path in ("docs", "events", "subscriptions/new"):
        assert_nothing_internal(portal.get(f"/portal/{path}").text, "a.inner", "a.beta")

    operator = app.test_client()
    operator.set_cookie("fencepost_session", records.user("dana", "admin"))
    records.conn.execute("UPDATE webhook_subscriptions SET removed_at = now() WHERE tenant = '*'")
    unsent = send("a.beta", tenant="initech")
    assert 'data-routing="private_type"' in operator.get(f"/events/{unsent}").text

    late = customer.subscribe(name="late", url="https://late.example.test/")["id"]
    draft = customer.post(f"/subscriptions/{late}/backfill", json={"since": "-1d"}, status=201)
    assert draft["eligible"] == 1
    api.call("PATCH", "/event-types/a.beta", json={"internal": True}, status=422)


def test_public_docs_omit_private_event_types(api, make_app, records):
    api.post("/event-types", json={"name": "a.beta", "feature": "beta"}, status=201)
    factories.describe(records.conn, "a.open")
    stranger = make_app(public_docs=1).test_client()
    page = stranger.get("/portal/docs").text
    assert ("a.open" in page, "a.beta" in page) == (True, False)
    assert stranger.get("/portal/docs?type=a.beta").status_code == 404


def test_the_log_filters_by_endpoint_type_and_period(app, records, send):
    billing = records.subscription("Billing", tenant="acme", event_types=["invoice.*"]).id
    records.subscription("Shop", tenant="acme", event_types=["order.*"])
    foreign = records.subscription("Other", tenant="globex").id
    send("invoice.paid", "foreign", tenant="globex")
    send("invoice.paid", "paid")
    send("order.created", "ordered")
    send("user.created", "unwanted")
    records.conn.execute(
        "INSERT INTO webhook_filtered (event_id, subscription_id, condition) VALUES (%s, %s, %s)",
        (send("order.created", "small"), billing, options.CONDITION),
    )
    portal = portal_client(app, records)

    def orders(path):
        page = portal.get(f"/portal{path}", follow_redirects=True)
        assert (page.status_code, "<table" in page.text) == (200, False)
        return [re.search(r"order:(\w+)", line)[1] for line in lines(page)]

    assert orders(f"/events?sub={billing}") == ["small", "paid"]
    assert orders(f"/subscriptions/{billing}") == ["small", "paid"]
    assert orders(f"/events?sub={billing}&type=invoice.paid&from=-1h") == ["paid"]
    assert orders(f"/events?sub={billing}&show=pending") == ["paid"]
    assert orders("/events?type=user.*") == ["unwanted"]
    assert orders("/events?type=order.*&q=ordered") == ["ordered"]
    assert orders("/events?to=-1h") == orders(f"/events?sub={billing}&to=-1h") == []
    answer = portal.get(f"/portal/events?sub={foreign}")
    assert (lines(answer), "Other" in answer.text) == ([], False)


def test_an_endpoints_log_says_how_far_it_has_looked(app, records, send, monkeypatch):
    monkeypatch.setattr(unsent, "SCAN_LIMIT_AMONG_DELIVERIES", 3)
    billing = records.subscription("Billing", tenant="acme", event_types=["invoice.*"]).id
    records.subscription("Shop", tenant="acme", event_types=["order.*"])
    records.conn.execute(
        "INSERT INTO webhook_filtered (event_id, subscription_id, condition) VALUES (%s, %s, %s)",
        (send("order.created", "small"), billing, options.CONDITION),
    )
    for _ in range(4):
        factories.pass_time(records.conn, 1)
        send("order.created")
    portal = portal_client(app, records)
    page = portal.get(f"/portal/events?sub={billing}")
    assert (lines(page), "No events yet" in page.text) == ([], False)
    further = re.search(r'href="([^"]*)">Search before that', page.text)[1]
    (line,) = lines(portal.get(html.unescape(further)))
    assert "Filtered out" in line
