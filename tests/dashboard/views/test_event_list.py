"""The operator's list of events, and the form that publishes one."""

from __future__ import annotations

import html
import re

import pytest

from fencepost.store.history import event_log, events
from fencepost.store.sending import fanout
from support.dashboard import Api


def fan_out(records):
    with records.conn.transaction():
        rows = fanout.read_outbox(records.conn, 100)
        fanout.fan_out(records.conn, [(row, None) for row in rows], worker_id="a")


@pytest.fixture
def send(app, records):
    api = Api(app.test_client(), {"admin": records.token("admin")})

    def publish(event_type, tenant="acme", *, waits=False):
        id_ = api.post(f"/events/{event_type}?tenant={tenant}", json={}, status=202)["id"]
        if not waits:
            fan_out(records)
        return id_

    publish.api = api
    return publish


def rows(page):
    return re.findall(r'<tr id="row-([\w-]+)" data-routing="(\w+)"', page)


def test_each_event_shows_its_routing(viewer, records, send):
    send.api.post("/event-types", json={"name": "invoice.beta", "feature": "beta"}, status=201)
    records.subscription(tenant="acme", event_types=["invoice.*"])
    expected = [
        (send("invoice.paid"), "routed"),
        (send("order.created"), "not_subscribed"),
        (send("invoice.paid", "globex"), "no_endpoint"),
        (send("invoice.beta"), "private_type"),
        (send("invoice.paid", waits=True), "pending"),
    ]
    assert rows(viewer.get("/events").text) == expected[::-1]
    send.api.call("PATCH", "/event-types/invoice.beta", json={"feature": None}, status=200)
    for id_, routing in expected[1:4]:  # also now that the type is open to all
        assert f'data-routing="{routing}"' in viewer.get(f"/events/{id_}").text


def test_type_filter_gives_the_same_events_in_page_and_api(viewer, send):
    paid, _, odd = send("invoice.paid"), send("order.paid"), send("invoiceXpaid", "globex")
    for query, expected in (
        ("type=invoice.*", [paid]),
        ("type=invoice_paid", []),
        ("type=invoiceXpaid&tenant=globex", [odd]),
        ("type=invoiceXpaid&tenant=acme", []),
    ):
        assert [id_ for id_, _ in rows(viewer.get(f"/events?{query}").text)] == expected
        assert [each["id"] for each in send.api.get(f"/events?{query}")["data"]] == expected
    assert viewer.get("/events?type=a%20b").status_code == 422


def test_type_filter_continues_past_its_scan_limit_page_by_page(viewer, send, monkeypatch):
    monkeypatch.setattr(event_log, "TYPE_FILTER_SCAN_LIMIT", 3)
    sent = [send("rare" if number % 4 == 0 else "usual") for number in range(10)]
    found, url = [], "/events?type=rare"
    while url:
        page = viewer.get(html.unescape(url)).text
        found += [id_ for id_, _ in rows(page)]
        url = next(iter(re.findall(r'rel="next" href="([^"]+)">Search further back', page)), None)
    assert found == sent[::4][::-1]


def test_publish_form_publishes_its_payload_once_if_submitted_twice(
    operator, post, records, keyring
):
    form = {"event_type": " a.b ", "tenant": "acme", "payload": '{"é":\r\n 1.0}', "once": "7"}
    id_ = post(operator, "/events", **form).location.removeprefix("/events/")
    assert post(operator, "/events", **form).status_code == 409
    event = events.get_event(records.conn, id_)
    assert (event.event_type, event.tenant) == ("a.b", "acme")
    sealed = records.value("SELECT sealed FROM webhook_payloads")
    about = {"event_id": event.id, "event_type": "a.b", "content_type": event.content_type}
    assert keyring.unseal_payload(sealed, **about) == '{"é":\n 1.0}'.encode()
    assert (
        records.value(
            "SELECT target FROM webhook_operator_actions WHERE outcome = 'done' ORDER BY id DESC"
        )
        == id_
    )


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("payload", "{</textarea>"),
        ("event_type", "a b"),
        ("event_type", "fencepost.x"),
        ("tenant", "*"),
    ],
)
def test_invalid_publish_form_marks_the_field_and_keeps_the_input(
    operator, post, records, field, value
):
    answer = post(operator, "/events", **{"event_type": "a.b", "payload": "{}", field: value})
    assert answer.status_code == 422
    assert re.search(rf'name="{field}"[^>]*aria-invalid', answer.text)
    assert html.escape(value) in answer.text
    assert records.value("SELECT count(*) FROM webhook_events") == 0
