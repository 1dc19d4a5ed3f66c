"""Adding, editing, testing and pausing endpoints in the portal, and the limits on that."""

import html
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from fencepost import operations as ops
from fencepost.dashboard.ui import actions
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.sending import fanout, settlements
from support.dashboard import assert_nothing_internal, portal_client
from support.factories import describe, pass_time, stop_time
from support.transitions import track
from support.waiting import eventually

pytestmark = pytest.mark.slow

HOME = "/portal/subscriptions"
URL = "https://acme.test/token-0123456789abcdef/in"


@pytest.fixture(autouse=True)
def now(records):
    moment = records.value("SELECT fencepost_now()")
    stop_time(records.conn, moment)
    return moment


@pytest.fixture
def customer(app, records):
    return portal_client(app, records)


@pytest.fixture
def sub(records):
    return records.subscription(tenant="acme").id


def read(answer, status=200):
    assert answer.status_code == status, answer.text
    assert_nothing_internal(answer.text, "user dana", "unpaid bills", "worker-a")
    return answer.text


def said(page, testid):
    inner = re.findall(rf'<(\w+)[^>]* data-testid="{testid}"[^>]*>(.*?)</\1>', page, re.DOTALL)
    return " ".join(re.sub(r"<[^>]*>", "", inner[0][1]).split())


def test_a_url_is_enough_for_the_first_endpoint(customer, records):
    assert 'data-testid="first-endpoint"' in read(customer.get(HOME))
    for url in ("", "acme.test", "https://\0", "https://" + "a" * 300):
        assert 'id="fault-url"' in read(customer.post(HOME, data={"url": url}), 422)
    page = read(customer.post(HOME, data={"url": URL}), 201)
    assert said(page, "secret").startswith("whsec_")
    assert 'data-testid="verify"' in page
    read(customer.post(HOME, data={"url": URL}), 422)  # the page was reloaded
    (added,) = subscriptions.list_subscriptions(records.conn).rows
    assert (added.name, added.tenant, added.event_types) == ("acme.test", "acme", ("*",))
    for action in actions.SUBSCRIPTION_ACTION_BUTTONS:
        read(customer.get(f"{HOME}/{added.id}/confirm/{action.name}"))
    read(customer.post(f"{HOME}/{added.id}/remove", follow_redirects=True))
    read(customer.get(f"{HOME}/{added.id}/edit"), 404)
    assert 'data-testid="first-endpoint"' in read(customer.get(HOME))


def test_portal_form_neither_sets_nor_resets_operator_only_fields(customer, records):
    describe(records.conn, "invoice.paid")
    old = records.subscription(
        tenant="acme", url=URL, max_in_flight=3, ordered=True, signature_scheme="stripe"
    )
    assert URL in read(customer.get(f"{HOME}/{old.id}/edit"))
    form = {"url": URL, "name": "new", "picked": "invoice.paid", "max_in_flight": "99"}
    assert customer.post(f"{HOME}/{old.id}/update", data=form).status_code == 303
    expected = replace(old, name="new", event_types=("invoice.paid",), version=2)
    assert subscriptions.get_subscription(records.conn, old.id) == expected
    read(customer.post(HOME, data=form | {"name": "second"}), 201)
    assert (
        subscriptions.get_subscription_by_id_or_name(records.conn, "second").max_in_flight is None
    )


def test_a_refused_form_keeps_a_typed_event_type_where_it_was_typed(customer, records):
    describe(records.conn, "invoice.paid")
    form = {"url": "no address", "picked": "*", "event_types": "invoice.paid"}
    refused = read(customer.post(HOME, data=form), 422)
    assert 'name="event_types" value="invoice.paid"' in refused


def test_read_only_access_offers_and_changes_nothing(app, records, sub):
    reader = portal_client(app, records, read_only=True)
    assert "/new" not in read(reader.get(HOME))
    assert "#modal-body" not in read(reader.get(f"{HOME}/{sub}"))
    posted = {action.name for action in actions.SUBSCRIPTION_ACTION_BUTTONS} - {
        "turn-off"
    }  # it is a pause
    for name in ("update", *posted):
        read(reader.post(f"{HOME}/{sub}/{name}"), 403)


def test_rotation_uses_the_chosen_overlap_and_reveal_shows_the_new_secret(
    customer, records, sub, now
):
    rotate, reveal = (f"{HOME}/{sub}/{verb}-secret" for verb in ("rotate", "reveal"))
    ends = "SELECT max(expires_at) FROM webhook_signing_secrets"
    page = read(customer.post(rotate, data={"overlap_seconds": "soon"}), 422)
    assert 'id="fault-overlap_seconds"' in page
    assert records.value(ends) is None
    long_ago = datetime.fromtimestamp(0, UTC)  # so that setting the clock back revives no secret
    end_by_overlap = {0: long_ago, 3600: now + timedelta(hours=1), 86_400: now + timedelta(days=1)}
    for seconds, end in end_by_overlap.items():
        page = read(customer.post(rotate, data={"overlap_seconds": seconds}))
        assert records.value(ends) == end
        assert said(read(customer.post(reveal)), "secret") == said(page, "secret")
    records.conn.execute("UPDATE webhook_signing_secrets SET sealed = 'spoilt'")
    read(customer.post(reveal), 409)
    assert records.value(
        "SELECT array_agg(outcome ORDER BY id) FROM webhook_operator_actions"
        " WHERE action = 'subscription.reveal_secret'"
    ) == ["done", "done", "done", "refused"]


def test_test_event_page_polls_until_the_response_arrives(customer, records, sub):
    describe(records.conn, "invoice.paid", example={"invoice": 7})
    records.beat()
    send = f"{HOME}/{sub}/test"
    assert "fault-event_type" in read(customer.post(send, data={"event_type": "no.such"}), 422)
    url = customer.post(send, data={"event_type": "invoice.paid"}).location
    page = read(customer.get(url))
    assert 'http-equiv="refresh"' in page
    assert 'value="invoice.paid" selected' in page
    poll = html.unescape(re.findall(r'data-outcome="pending" hx-get="([^"]*)"', page)[0])
    htmx = {"HX-Request": "true", "HX-Target": "div#result"}
    assert customer.get(poll, headers=htmx).status_code == 204
    with records.conn.transaction():
        fanout.fan_out(records.conn, [(*fanout.read_outbox(records.conn, 1), None)], worker_id="w")
    delivery = records.value("SELECT id FROM webhook_deliveries")
    records.send(delivery, 503)
    records.answer(delivery, 1, b"the <disk> is full")
    result = read(customer.get(poll, headers=htmx))
    assert 'data-outcome="failed">' in result
    assert "the &lt;disk&gt; is full" in result
    records.send(delivery, 200)
    page = read(customer.get(url))
    assert 'data-outcome="delivered">' in page
    assert 'http-equiv="refresh"' not in page
    other = records.subscription(tenant="acme").id
    read(customer.get(url.replace(str(sub), str(other))), 404)


def test_delayed_test_event_page_gives_the_reason(customer, records, sub, now):
    url = customer.post(f"{HOME}/{sub}/test").location
    assert "delay-stopped" in read(customer.get(url))
    stop_time(records.conn, now + timedelta(minutes=2))
    records.beat()
    assert "delay-late" in read(customer.get(url))
    customer.post(f"{HOME}/{sub}/pause")
    assert "delay-late" in read(customer.get(url))
    with records.conn.transaction():
        tenants.pause_tenant(records.conn, "acme", reason="maintenance", actor="user dana")
    assert "delay-tenant" in read(customer.get(url))
    assert "maintenance" in said(read(customer.get(f"{HOME}/{sub}")), "tenant-paused")


def test_a_pause_is_explained_without_the_operators_name_or_reason(customer, records, sub, now):
    def explained_and_resumed():
        note = said(read(customer.get(f"{HOME}/{sub}")), "paused")
        customer.post(f"{HOME}/{sub}/resume")
        return note

    settlements.pause_after_410_gone(records.conn, [sub], worker_id="worker-a")
    stop_time(records.conn, now + timedelta(seconds=9))
    assert "9 s ago automatically: the endpoint answered 410" in explained_and_resumed()
    for reason, expected in (("", "by you."), ("moving", "by you: moving.")):
        customer.post(f"{HOME}/{sub}/pause", data={"reason": reason})
        assert expected in explained_and_resumed()
    for private in (None, "unpaid bills"):
        with records.conn.transaction():
            subscriptions.pause_subscription(records.conn, sub, reason=private, actor="user dana")
        assert "by us." in explained_and_resumed()


def test_failures_slowdowns_and_limits_are_shown(customer, records):
    sub = records.subscription(tenant="acme", max_in_flight=1).id
    first, second = records.deliveries(sub, 2, due="fencepost_now() - interval '1 minute'")
    records.send(first, 503)
    pass_time(records.conn, 61)
    records.send(first, 503)
    track(records.conn)
    records.beat()
    records.conn.execute(
        "INSERT INTO webhook_slowdowns (subscription_id, worker_id, since, share, error, status)"
        " VALUES (%s, 'worker-a', fencepost_now(), 1, 'http_5xx', 503)",
        (sub,),
    )
    assert re.search("Failing .* answered 503", said(read(customer.get(HOME)), f"row-{sub}"))
    page = read(customer.get(f"/portal/_f/subscriptions/{sub}/state"))
    assert "Your server answered 503" in said(page, "complaint")
    assert "Your server answered 503" in said(page, "slowed")
    assert "1 waiting" in said(page, "limited")
    assert "changed since" not in page
    records.conn.execute("UPDATE webhook_subscriptions SET updated_at = now() + '1 hour'")
    assert "changed since" in read(customer.get(f"/portal/_f/subscriptions/{sub}/state"))
    assert str(first) in read(customer.get(f"{HOME}/{sub}"))
    records.send(first, 200)
    records.send(second, 200)
    pass_time(records.conn, 3600)
    track(records.conn)
    page = read(customer.get("/portal/_f/subscriptions"))
    assert "Healthy" in said(page, f"row-{sub}")
    assert "503" not in said(page, f"row-{sub}")


def call(app, records, path, *, by, **body):
    headers = {"Authorization": f"Bearer {records.token('admin', tenant=by)}"}
    return app.test_client().post(f"/api/v1/subscriptions{path}", json=body, headers=headers)


def test_endpoint_limit_applies_to_the_tenant_but_not_to_operators(make_app, records, sub):
    app = make_app(tenant_max_endpoints=1)
    customer, fields = portal_client(app, records), {"name": "n", "url": URL, "tenant": "acme"}
    assert said(read(customer.get(HOME)), "full")
    read(customer.post(HOME, data={"url": URL}), 409)
    assert call(app, records, "", by="acme", **fields).status_code == 409
    customer.post(f"{HOME}/{sub}/remove")
    assert call(app, records, "", by="acme", **fields).status_code == 201
    assert call(app, records, "", by=None, **fields).status_code == 201


def test_endpoint_limit_counts_a_concurrent_addition(make_app, records):
    customer = portal_client(make_app(tenant_max_endpoints=1), records)
    is_waiting = "SELECT bool_or(pg_backend_pid() = ANY (pg_blocking_pids(pid))) FROM pg_locks"
    with ThreadPoolExecutor() as pool, records.conn.transaction():
        subscriptions.serialize_tenant_limit_checks(records.conn, "acme")
        records.subscription(tenant="acme")
        second = pool.submit(customer.post, HOME, data={"url": URL})
        eventually(lambda: records.value(f"{is_waiting} WHERE NOT granted"))
    assert second.result().status_code == 409


def test_tenants_test_events_are_limited_per_minute(app, records, sub, now, monkeypatch):
    monkeypatch.setattr(ops.subscriptions, "MAX_TEST_EVENTS_PER_MINUTE", 1)
    describe(records.conn, "invoice.paid")
    customer, path = portal_client(app, records), f"/{sub}/test"
    assert call(app, records, path, by="acme", event_type="no.such").status_code == 422
    assert call(app, records, path, by="acme", event_type="invoice.paid").status_code == 202
    read(customer.post(HOME + path), 429)
    assert call(app, records, path, by="acme").headers["Retry-After"] == "60"
    events = "SELECT array_agg(event_type) FROM webhook_events"
    assert records.value(events) == ["fencepost.test.invoice.paid"]
    assert call(app, records, path, by=None).status_code == 202
    stop_time(records.conn, now + timedelta(minutes=1))
    assert customer.post(HOME + path).status_code == 303


def test_unnamed_endpoints_on_one_host_get_names_of_their_own(customer, records):
    def add(path):
        return customer.post("/portal/subscriptions", data={"url": f"https://a.example/{path}"})

    assert [add(path).status_code for path in ("one", "two", "two", "three")] == [
        201,
        201,
        422,
        201,
    ]
    names = "SELECT array_agg(name ORDER BY name) FROM webhook_subscriptions WHERE name ^@ 'a.'"
    assert records.value(names) == ["a.example", "a.example (2)", "a.example (3)"]
