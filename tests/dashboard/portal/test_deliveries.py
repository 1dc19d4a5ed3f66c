"""What customers see of their deliveries, in the portal and with a bound token."""

import re
from datetime import timedelta

import pytest

from fencepost.dashboard.charts import waterfall
from fencepost.dashboard.ui.revealing import MAX_SHOWN_PAYLOAD_BYTES
from fencepost.deliveries import customer_wording
from fencepost.deliveries.states import Cause, State
from fencepost.models import ErrorClass
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.history import deliveries
from fencepost.store.sending.settlements import LeaseOutcome, record_lease_outcomes
from support import factories, trails
from support.dashboard import Api, assert_nothing_internal, portal_client

pytestmark = pytest.mark.slow

INSIDE = "10.1.2.3"  # only ever written to the trail
HIDDEN = ("worker-a", "worker-b", "web-1", "user dana", "globex owes", INSIDE, "FENCEPOST_")
BY_OPERATOR = {"actor": "user dana", "reason": "globex owes"}


@pytest.fixture
def sub(records):
    return records.subscription(tenant="acme").id


@pytest.fixture
def guest(app, records):
    return portal_client(app, records)


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin", tenant="acme")})


def end(records, id_, cause=Cause.RETRY, **how):
    lease, origin = records.claim(id_), State.LEASED
    if cause not in {Cause.RELEASE, Cause.REFUSE}:
        records.attempt(lease)
        origin = State.ATTEMPTED
    if cause in {Cause.RETRY, Cause.RELEASE}:
        how["delay"] = timedelta(minutes=30)
    record_lease_outcomes(
        records.conn, [LeaseOutcome(lease, origin, cause, **how)], worker_id=lease.worker_id
    )


def read(guest, path):
    answer = guest.get(f"/portal{path}")
    assert answer.status_code == 200
    assert_nothing_internal(answer.text, *HIDDEN, "data-worker", "data-token", "fenced", ">None")
    return answer.text


def test_read_only_delivery_page_shows_timeline_response_and_payload(app, records, sub, viewer):
    guest, (id_,) = portal_client(app, records, read_only=True), records.deliveries(sub)
    records.give_payload(id_, b'{"note": "<b>paid"}')
    for attempt, body in enumerate((b"starting up", b"<i>busy"), 1):
        end(records, id_, status=503, error=ErrorClass.HTTP_5XX)
        records.answer(id_, attempt, body)
    page = read(guest, f"/deliveries/{id_}")
    for text in (
        "Your server answered 503",
        "Next attempt <time",
        "&lt;b&gt;paid",
        "&lt;i&gt;busy",
    ):
        assert text in page
    assert page.count('data-seg="in_flight"') == 2
    assert 'data-testid="replay"' not in page
    assert "starting up" in read(guest, f"/deliveries/{id_}/attempts/1")
    assert guest.get(f"/portal/deliveries/{id_}/payload").data == b'{"note": "<b>paid"}'
    assert guest.post(f"/portal/deliveries/{id_}/replay").status_code == 403
    assert viewer.get(f"/deliveries/{id_}/payload").status_code == 404
    stranger = portal_client(app, records, "globex")
    assert stranger.get(f"/portal/deliveries/{id_}/payload").status_code == 404


def test_a_large_payload_is_a_download(guest, records, sub):
    (id_,) = records.deliveries(sub)
    records.give_payload(id_, b"x" * (MAX_SHOWN_PAYLOAD_BYTES + 1))
    page = read(guest, f"/deliveries/{id_}")
    assert "x" * 100 not in page
    assert f"/deliveries/{id_}/payload" in page


def test_test_event_is_shown_under_its_type_with_a_test_badge(guest, records, sub):
    factories.describe(records.conn, "a.b", example={})
    guest.post(f"/portal/subscriptions/{sub}/test", data={"event_type": "a.b"})
    records.conn.execute("DELETE FROM webhook_payloads")  # the factory seals its own
    factories.fan_out(records.conn)
    id_ = records.value("SELECT id FROM webhook_deliveries")
    for path in ("/events", f"/deliveries/{id_}", f"/subscriptions/{sub}"):
        assert re.search(r'>a\.b(</\w+>)? ?<span class="tag">test<', read(guest, path)), path


def test_only_operators_see_a_schema_finding(api, viewer, records, sub):
    records.deliveries(sub)
    event = records.value(
        "INSERT INTO webhook_schema_findings"
        " SELECT id, event_type, '<total> is required' FROM webhook_events RETURNING event_id"
    )
    assert "&lt;total&gt; is required" in viewer.get(f"/events/{event}").text
    assert api.get(f"/events/{event}")["schema_finding"] is None


def test_the_operators_charts_cannot_be_asked_for_as_a_fragment(guest, sub):
    guest.environ_base |= {"HTTP_HX_REQUEST": "true", "HTTP_HX_TARGET": "div#charts"}
    assert "percentiles" not in read(guest, f"/subscriptions/{sub}")


def test_no_delivery_state_reveals_workers_operators_or_ip_addresses(guest, api, records, sub):
    (id_,) = records.deliveries(sub)

    def check():
        read(guest, f"/deliveries/{id_}?all=1&tab=audit")
        read(guest, "/events")
        found, timeline = api.get(f"/deliveries/{id_}"), api.get(f"/deliveries/{id_}/timeline")
        text = str([found, timeline, api.get(f"/events/{found['event_id']}")])
        assert [each for each in (*HIDDEN, "key_id") if each in text] == []
        assert not any(row["fencing_token"] for row in (found, *timeline["rows"]))

    check()
    lease = records.claim(id_)
    check()
    assert api.get("/deliveries?worker=worker-a")["data"] == []
    records.attempt(lease)
    check()
    records.expire(id_)
    assert not records.settle(lease, 200)
    check()
    for reason in ("paused", "tenant_paused", "limited", "draining", "key_unavailable"):
        end(records, id_, Cause.RELEASE, reason=reason, message="set FENCEPOST_KEYS")
    check()
    for error in [*ErrorClass] * 2:
        is_shown = (
            error in customer_wording.FILTER_OR_TRANSFORM_ERRORS
        )  # it is about the customer's own expression
        message = "there is no field total" if is_shown else f"{INSIDE} port 80: refused"
        end(records, id_, error=error, message=message, detail={"ip": INSIDE})
    end(records, id_, Cause.REFUSE, error=ErrorClass.INVALID_URL, reason="invalid_url")
    check()
    for act in (deliveries.replay_delivery, deliveries.discard_delivery):
        with records.conn.transaction():
            act(records.conn, id_, **BY_OPERATOR)
        check()
    assert "more stages" in read(guest, f"/_f/deliveries/{id_}/timeline")


def test_expired_lease_is_explained_as_the_senders_fault_with_a_duplicate_risk():
    trail = trails.fenced_out()
    told = customer_wording.explain_delivery_to_customer(
        trails.delivery(trail.rows), trail.build(10**5), trails.circumstances(0)
    )
    assert "our side" in customer_wording.describe_trail_row(trail.rows[4])
    assert "more than once" in told.causes[0]


def test_long_pending_retry_wait_is_compressed_in_the_waterfall():
    fall = waterfall.lay_out_waterfall(
        trails.failed_once(delay_ms=10**8).build(10**7), is_compressed=True
    )
    assert fall.rows[1].bars[-1].width > 50
    assert (fall.room_ms, fall.rows[-1].bars[0].growth) == (None, 0)


def test_operators_reasons_are_hidden_unless_they_were_written_for_the_tenant(
    guest, api, records, sub
):
    (id_,) = records.deliveries(sub)
    api.post(f"/subscriptions/{sub}/pause", json={"reason": "moving"})
    assert api.get(f"/subscriptions/{sub}")["paused_reason"] == "moving"
    api.post(f"/subscriptions/{sub}/resume")
    with records.conn.transaction():
        subscriptions.pause_subscription(records.conn, sub, **BY_OPERATOR)
        tenants.pause_tenant(records.conn, "acme", reason="maintenance", actor="test")
    assert api.get("/tenants/acme")["paused_reason"] == "maintenance"
    hide = "UPDATE webhook_tenants SET paused_reason = %s, is_reason_hidden = true"
    records.conn.execute(hide, (BY_OPERATOR["reason"],))
    assert "paused" in read(guest, f"/deliveries/{id_}")
    for path in (f"/subscriptions/{sub}", "/tenants/acme"):
        assert api.get(path)["paused_reason"] == "paused by an operator"


def test_response_from_a_private_network_is_hidden_from_the_customer(
    make_app, guest, api, operator, records, sub
):
    (id_,) = records.deliveries(sub)
    moved = "302 Found to http://intranet/, not followed"
    end(records, id_, status=302, error=ErrorClass.REDIRECT, message=moved, detail={"ip": INSIDE})
    records.answer(id_, 1, b"intranet", status=302)
    path = f"/deliveries/{id_}/attempts/1"
    attempt = api.get(path)
    assert (attempt["response"], attempt["ip"]) == (None, None)
    assert "intranet" not in read(guest, path) + str(attempt)
    assert "intranet" in operator.get(path).text
    allowing = make_app(tenant_allow_networks="10.0.0.0/8")
    assert "intranet" in read(portal_client(allowing, records), path)


def test_the_log_applies_its_tab_and_its_filters(guest, records, sub):
    (failed, cancelled), (pending, delivered) = records.dead(sub, 2), records.deliveries(sub, 2)
    records.discard(cancelled)
    records.send(delivered, 200)
    for query, id_ in (
        ("show=failed", failed),
        ("show=pending&from=-1d", pending),
        (f"show=delivered&sub={sub}", delivered),
        (f"q={cancelled}&worker=worker-b", cancelled),
    ):
        page = guest.get(f"/portal/events?{query}").text
        assert re.findall(r'id="line-([^"]+)', page) == [str(id_)]
        assert "state=" not in page
    assert guest.get("/portal/events?show=lost").status_code == 422


def test_double_click_replays_once_and_discarded_deliveries_get_409(guest, records, sub):
    id_, cancelled = records.dead(sub, 2)
    records.discard(cancelled)
    read(guest, f"/deliveries/{id_}/confirm/replay")
    for _ in range(2):
        assert guest.post(f"/portal/deliveries/{id_}/replay").status_code == 303
    assert "You replayed it" in read(guest, f"/deliveries/{id_}")
    trail = deliveries.read_trail(records.conn, id_)
    assert [row.state for row in trail].count("REPLAYED") == 1
    assert trail[-1].fencing_token == 1
    assert guest.post(f"/portal/deliveries/{id_}/discard").status_code == 404
    refused = guest.post(f"/portal/deliveries/{cancelled}/replay")
    assert refused.status_code == 409
    assert_nothing_internal(refused.text)
