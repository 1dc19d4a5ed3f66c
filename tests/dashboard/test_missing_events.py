"""An incident's account of missing events stays correct where two features interact.

The simulation searches for such cases at random. These are regression tests for known ones.
"""

import html
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

import psycopg
import pytest

from fencepost.producer import Producer
from fencepost.publish import publish as publish_from_python
from fencepost.publish import publish_internal_events
from fencepost.store.access.identities import create_token
from fencepost.store.health import accounts, alerts, tracking
from fencepost.store.history.retention import delete_expired_events
from fencepost.store.sending import backfills, discards
from fencepost.store.sending.settlements import record_lease_outcomes
from fencepost.worker.jobs.health import SettleIncidentsStep, send_notices
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.prepare import filtered_out_settlement
from fencepost.worker.worker import Worker
from support import ROOT
from support.commands import Commands, findings
from support.dashboard import Api, portal_client
from support.factories import fan_out, pass_time, stop_time
from support.judge import text_of
from support.receiver import Answer, Receiver
from support.transitions import acting_as, make_failing, track, tracker
from support.waiting import eventually
from support.workers import WorkerThread
from support.world import forms_of

DAY = 86_400


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture
def sub(records):
    return records.subscription("erp", tenant="acme").id


@pytest.fixture
def off_on_410(records):
    """A subscription that a 410 turns off."""
    return records.subscription("erp", tenant="acme", off_when_gone=True).id


def publish(records, count, tenant="acme"):
    query = "SELECT webhook_publish('a.b', '{}', tenant => %s) FROM generate_series(1, %s)"
    ids = [id_ for (id_,) in records.conn.execute(query, (tenant, count))]
    fan_out(records.conn)
    return ids


def erase_event_of(api, delivery_id):
    event_id = api.get(f"/deliveries/{delivery_id}")["event_id"]
    api.post(f"/events/{event_id}/erase")


def recover(records, sub, after=1000):
    track(records.conn)
    records.send(records.deliveries(sub)[0], 200)
    pass_time(records.conn, after)
    track(records.conn)


def deliver_all(records):
    """Deliver every pending delivery, and return their number."""
    track(records.conn)
    records.requeue()
    waiting = "SELECT id FROM webhook_deliveries WHERE next_attempt_at IS NOT NULL"
    rows = records.conn.execute(waiting).fetchall()
    for (id_,) in rows:
        records.send(id_, 200)
    track(records.conn)
    return len(rows)


def review(records, *times):
    for seconds in times:
        pass_time(records.conn, seconds)
        track(records.conn)
        with records.conn.transaction(), acting_as(records.conn, "worker"):
            tracking.settle_unwatched_incidents(records.conn)


def leave_20_passed_by(api, records, sub, *, turned_on_after=0):
    """Recover from a 410 with 20 events missed while off. Return the incident's URL."""
    url = answer_410(records, sub)
    publish(records, 20)
    pass_time(records.conn, turned_on_after)
    api.post(f"/subscriptions/{sub}/resume")
    records.send_again(records.value("SELECT id FROM webhook_deliveries"))
    deliver_all(records)
    review(records, turned_on_after + 100)
    return url


def answer_410(records, sub):
    records.send(records.deliveries(sub)[0], 410)
    track(records.conn)
    return latest_incident(records)


def latest_incident(records):
    return f"/incidents/{records.value('SELECT id FROM webhook_incidents ORDER BY id DESC')}"


def finish_discards(records):
    with records.conn.transaction():
        while running := discards.lock_running_discard(records.conn):
            discards.run_discard_batch(records.conn, running)
    track(records.conn)


@pytest.fixture
def new_mail(api, records, db_url, keyring):
    """Runs the notices step, and returns the mail that it queued for acme's contact."""
    api.call("POST", "/tenants", json={"tenant": "acme", "contacts": ["ops@acme.test"]})

    def queue():
        with closing(ReconnectingDbConnection(db_url, name="test")) as link:
            send_notices(link, Producer(keyring), incidents=tracker(link), operators=())
        rows = records.conn.execute("DELETE FROM webhook_mail RETURNING items")
        return [f"{item['title']}. {item['text']}" for (items,) in rows for item in items]

    return queue


def button(page, verb):
    return next((form for form in forms_of(page) if form.action.endswith(verb)), None)


def test_send_missing_does_not_resume_a_manually_paused_subscription(api, operator, records, sub):
    records.dead(sub, 24)
    recover(records, sub)
    url = latest_incident(records)
    offered = button(operator.get(url).text, "send-missing")
    assert offered.label == "Replay 24 events"
    api.post(f"/subscriptions/{sub}/pause")
    assert operator.post(offered.action, data=offered.fields).status_code == 409
    records.deliveries(sub, 40)

    page = operator.get(url).text
    assert button(page, "send-missing") is None
    assert f"{sub}/confirm/resume" in page
    assert api.get(url)["account"].items() >= {"dead": 24, "held": 40, "missing": 64}.items()
    assert api.post(f"{url}/send-missing")["resumed"] is False
    assert api.get(f"/subscriptions/{sub}")["state"] == "paused"


def test_send_missing_asks_again_when_the_count_has_grown(api, operator, records, sub):
    url = answer_410(records, sub)
    offered = button(operator.get(url).text, "send-missing")
    assert offered.label == "Resume and replay 1 event"
    records.deliveries(sub, 2)
    api.post(f"{url}/send-missing", json={"count": 1}, status=409)
    again = button(operator.post(offered.action, data=offered.fields).text, "send-missing")
    assert again.label == "Resume and replay 3 events"
    assert api.get(f"/subscriptions/{sub}")["state"] == "paused"
    records.deliveries(sub)  # steady traffic
    assert operator.post(again.action, data=again.fields).status_code == 303
    assert api.get(f"/subscriptions/{sub}")["state"] == "active"


def test_a_tenants_resume_discards_only_what_it_would_send(api, records, sub):
    api.post(f"/subscriptions/{sub}/pause")
    records.deliveries(sub, 3)
    records.deliveries(other := records.subscription("crm", tenant="acme").id, 2)
    assert api.post("/tenants/acme/pause")["waiting"]["count"] == 2
    api.post("/tenants/acme/resume", json={"waiting": "discard"})
    assert api.get(f"/subscriptions/{sub}")["waiting"]["count"] == 3
    discarded = api.get("/deliveries?discarded=1")["data"]
    assert [each["subscription_id"] for each in discarded] == [str(other)] * 2


def test_erased_events_are_counted_separately_and_can_be_discarded(api, operator, records, sub):
    dead = records.dead(sub, 6)
    recover(records, sub)
    for id_ in dead[:3]:
        erase_event_of(api, id_)
    url = latest_incident(records)
    assert api.get(url)["account"].items() >= {"dead": 3, "erased": 3, "missing": 3}.items()
    outlook = text_of(operator.get("/dlq").text, "outlook", "p")
    assert re.fullmatch("3 are ready to replay.*3 payloads were erased.*", outlook)

    send = button(operator.get(url).text, "send-missing")
    assert operator.post(send.action, data=send.fields).status_code == 303
    records.requeue()
    for id_ in dead[3:]:
        records.send(id_, 200)
    discard = button(operator.get(f"{url}/discard-missing").text, "discard-missing")
    assert discard.label == "Discard 3 events"
    operator.post(discard.action, data=discard.fields)
    finish_discards(records)
    closed = api.get(url)
    assert closed["stage"] == "settled"
    assert "not all events arrived: 3 were erased" in closed["summary"]


def test_link_to_erased_events_leaves_out_those_discarded_before_the_incident(
    app, api, operator, records, sub
):
    earlier, lacking = records.deliveries(sub, 2)
    for id_ in (earlier, lacking):
        erase_event_of(api, id_)
    records.discard(earlier)
    url = answer_410(records, sub)
    assert api.get(url)["account"]["erased"] == 1
    for client, root in ((operator, ""), (portal_client(app, records), "/portal")):
        link = re.search(r'href="([^"]*account=erased[^"]*)"', client.get(root + url).text)[1]
        page = client.get(link.replace("&amp;", "&")).text
        assert [id_ for id_ in (earlier, lacking) if str(id_) in page] == [lacking]


def test_recovery_mail_counts_the_events_discarded_on_resume(api, records, sub, new_mail):
    url = answer_410(records, sub)
    assert new_mail()
    records.deliveries(sub, 20)
    api.post(f"/subscriptions/{sub}/resume", json={"waiting": "discard"})
    api.post(f"{url}/send-missing")
    records.requeue()
    (waiting,) = api.get("/deliveries?account=waiting")["data"]
    track(records.conn)
    records.send(waiting["id"], 200)
    for seconds in (100, 1000):
        pass_time(records.conn, seconds)
        track(records.conn)
    assert "20 were cancelled by us." in new_mail()[-1]
    assert any("discarded 20 events" in each["summary"] for each in api.get(url)["timeline"])


def test_events_missed_while_off_are_counted_listed_and_backfilled(app, api, operator, records):
    sub = records.subscription("erp", tenant="acme", off_when_gone=True).id
    records.subscription("crm", tenant="acme")
    url = answer_410(records, sub)
    passed = publish(records, 20)
    publish(records, 1, "globex")
    incident = api.get(url)
    assert incident["summary"] == "acme/erp was turned off by a 410; 20 events passed it by"
    assert (incident["stage"], incident["account"]["touched"]) == ("paused", 21)
    for client, root in ((operator, ""), (portal_client(app, records), "/portal")):
        link = re.search(r'href="([^"]*(?:passed_by|unsent)=[^"]*)"', client.get(root + url).text)[
            1
        ]
        page = client.get(link.replace("&amp;", "&")).text
        assert set(re.findall(r'id="(?:event|line)-([0-9a-f-]{36})', page)) == set(map(str, passed))
    stranger = portal_client(app, records, "globex")
    assert 'data-testid="line"' not in stranger.get(f"/portal/events?passed_by={sub}").text
    assert stranger.post(f"/portal{url}/discard-missing").status_code == 404

    form = button(operator.get(url).text, "send-missing")
    assert form.label == "Turn on and replay 21 events"
    operator.post(form.action, data=form.fields)
    records.requeue()
    assert api.get(url)["account"].items() >= {"waiting": 21, "passed_by": 0}.items()


def test_event_list_shows_an_event_whose_only_endpoint_was_off(api, viewer, records, sub):
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    publish(records, 1)
    assert "was turned off" in viewer.get("/deliveries").text


def test_subscription_turned_off_by_a_410_alerts_the_operator_once(api, records, environ, db_url):
    sub = records.subscription("erp", off_when_gone=True).id
    answer_410(records, sub)
    heard = []
    for seconds in (0, 60, 7200):
        pass_time(records.conn, seconds)
        with records.conn.transaction():
            heard += alerts.open_and_close_alerts(records.conn, [])
    assert [alert.kind for alert in heard if alert.subscription_id] == ["subscription.off"]
    assert any("1 is off after a 410" in line for line in findings(Commands(environ, db_url)))
    paused = api.post(f"/subscriptions/{sub}/pause")
    assert (paused["state"], paused["stop_cause"]) == ("paused", "operator")


def test_resumed_endpoint_gets_no_failing_mail_before_a_new_failure(api, records, sub, new_mail):
    make_failing(records, sub)
    for verb in ("pause", "resume"):
        api.post(f"/subscriptions/{sub}/{verb}")
    pass_time(records.conn, 700)
    track(records.conn)
    assert new_mail() == []


def test_a_backfill_says_that_the_filter_may_leave_events_out(operator, post, records):
    publish(records, 2)
    sub = records.subscription(tenant="acme", filter="payload.total > 100").id
    draft = post(operator, "/replays/new", sub=sub, choose="unsent", since="-1h").location
    assert button(operator.get(draft).text, "start").label == "Replay up to 2"


def test_later_incidents_mail_counts_discarded_events_of_an_earlier_off_period(
    api, records, off_on_410, new_mail
):
    leave_20_passed_by(api, records, off_on_410)
    review(records, 5000)
    make_failing(records, off_on_410)
    review(records, 5700)
    assert "keeps failing" in new_mail()[-1]
    deliver_all(records)
    api.post(f"{latest_incident(records)}/discard-missing", json={"count": 20})
    review(records, 5800, 6800)
    assert api.get(latest_incident(records))["stage"] == "settled"
    assert "20 that passed it by were given up by us." in new_mail()[-1]


def test_summary_counts_discarded_events_after_retention_deletes_them(api, records, off_on_410):
    url = leave_20_passed_by(api, records, off_on_410, turned_on_after=10 * DAY)
    api.post(f"{url}/discard-missing")
    review(records, 10 * DAY + 200, 31 * DAY)
    delete_expired_events(records.conn, keep=timedelta(days=30))
    incident = api.get(url)
    assert incident["account"]["passed_by"] == 0
    assert "20 that passed it by were given up" in incident["summary"]


def test_events_missed_while_off_stay_counted_if_their_type_is_unsubscribed(
    api, records, off_on_410
):
    url = leave_20_passed_by(api, records, off_on_410)
    api.patch(f"/subscriptions/{off_on_410}", json={"event_types": ["x.y"]})
    review(records, 200, 9000)
    incident = api.get(url)
    assert (incident["stage"], incident["account"]["passed_by"]) == ("settled", 20)
    assert incident["summary"].endswith("20 that passed it by are of types that it no longer takes")
    api.patch(f"/subscriptions/{off_on_410}", json={"event_types": ["*"]})
    assert api.post(f"{url}/send-missing")["backfills"][0]["eligible"] == 20


def test_summary_counts_events_missed_while_off_after_erasure_and_removal(api, records, off_on_410):
    url = leave_20_passed_by(api, records, off_on_410)
    api.post(f"/events/{api.get(f'/events?passed_by={off_on_410}')['data'][0]['id']}/erase")
    assert api.get(url)["summary"].endswith("missed 19 events; 1 was erased by token ci admin")
    api.call("DELETE", f"/subscriptions/{off_on_410}", status=204)
    review(records, 200)
    assert api.get(url)["summary"] == "acme/erp was removed; 20 events never arrived"


def test_incident_settled_too_early_is_reopened(api, records, off_on_410):
    url = leave_20_passed_by(api, records, off_on_410)
    records.conn.execute("UPDATE webhook_incidents SET settled_at = fencepost_now()")
    assert api.get(url)["account"]["missing"] == 20
    review(records, 160)
    assert api.get(url)["stage"] == "recovered"


def test_an_erased_event_that_waits_for_a_retry_can_be_discarded(api, records, sub):
    make_failing(records, sub)
    api.post(f"/events/{records.value('SELECT id FROM webhook_events')}/erase")
    recover(records, sub)
    api.post(f"{latest_incident(records)}/discard-missing", json={"count": 1})
    finish_discards(records)
    assert api.get(latest_incident(records))["stage"] == "settled"


@pytest.mark.parametrize(
    ("limit", "used", "state", "waiting"),
    [(1, 0, "active", 21), (1, 1, "off", 0), (2, 1, "off", 0), (3, 1, "active", 21)],
)
def test_send_missing_at_the_hourly_replay_limit_is_all_or_nothing(
    make_app, api, records, off_on_410, limit, used, state, waiting
):
    customer = portal_client(make_app(tenant_replays_per_hour=limit), records)
    for id_ in records.dead(records.subscription(tenant="acme").id, 1)[:used]:
        customer.post(f"/portal/deliveries/{id_}/replay")
    url = answer_410(records, off_on_410)
    publish(records, 20)
    assert customer.post(f"/portal{url}/send-missing").status_code == (303 if waiting else 429)
    records.requeue()
    assert api.get(f"/subscriptions/{off_on_410}")["state"] == state
    assert api.get(url)["account"]["waiting"] == waiting


def test_timeline_tells_operator_from_customer_when_token_names_are_equal(app, api, records, sub):
    with records.conn.transaction():
        _, token = create_token(records.conn, "ci admin", role="customer", actor="x", tenant="acme")
    customer = Api(app.test_client(), {"admin": token})
    records.dead(sub, 3)
    track(records.conn)
    customer.post(f"{(url := latest_incident(records))}/discard-missing")
    finish_discards(records)
    pass_time(records.conn, 100)
    records.dead(sub, 2)
    api.post(f"{url}/discard-missing")
    finish_discards(records)
    lines = [each["summary"] for each in customer.get(url)["timeline"]]
    assert {"You cancelled 3 events", "We cancelled 2 events"} <= set(lines)


def test_another_410_after_send_missing_continues_the_same_incident(api, records, off_on_410):
    url = answer_410(records, off_on_410)
    for _ in range(2):
        assert api.post(f"{url}/send-missing")["resumed"]
        records.requeue()
        records.send(records.value("SELECT id FROM webhook_deliveries"), 410)
        track(records.conn)
    assert [each["ended_by"] for each in api.get("/incidents")["data"]] == ["off"]


def test_late_response_after_a_410_opens_no_second_incident(api, records, off_on_410):
    records.attempt(slow := records.claim(records.deliveries(off_on_410)[0]))
    answer_410(records, off_on_410)
    records.settle(slow, 503)
    track(records.conn)
    assert [each["ended_by"] for each in api.get("/incidents")["data"]] == ["off"]


def test_manually_turning_a_subscription_off_reopens_no_settled_incident(api, records, sub):
    make_failing(records, sub)
    deliver_all(records)
    review(records, 100)
    api.post(f"/subscriptions/{sub}/pause", json={"off": True})
    publish(records, 20)
    review(records, 200)
    incident = api.get(latest_incident(records))
    assert (incident["stage"], incident["account"]["missing"]) == ("settled", 0)


def test_an_incident_is_settled_when_its_subscription_goes_to_a_tenant(api, records):
    sub = records.subscription().id
    records.dead(sub, 3)
    recover(records, sub)
    api.patch(f"/subscriptions/{sub}", json={"tenant": "acme"})
    review(records, 1100)
    incident = api.get(latest_incident(records))
    assert incident["stage"] == "settled"
    assert incident["summary"].endswith("was given to a tenant after it recovered")


def test_an_event_that_an_incident_counted_stays_in_it(app, api, viewer, records, sub):
    def check(expected):
        assert api.get(url)["account"]["touched"] == expected
        for client, root in ((viewer, ""), (customer, "/portal")):
            page = client.get(root + url).text
            tile = r'"account-touched">.*?class="value" href="([^"]*)">(\d+)'
            link, shown = re.search(tile, page, re.DOTALL).groups()
            listed = client.get(html.unescape(link), follow_redirects=True).text
            rows = len(re.findall('<tr id="row-|data-testid="line"', listed))
            assert (int(shown), rows) == (expected, expected)

    def at(seconds):
        stop_time(records.conn, start + timedelta(seconds=seconds))

    customer = portal_client(app, records)
    (older,) = records.deliveries(sub)
    url = f"/incidents/{make_failing(records, sub)}"
    start = records.value("SELECT fencepost_now()")
    at(0)
    unwanted, *waiting = records.deliveries(sub, 4)
    records.send(records.deliveries(sub)[0], 200)  # nothing held it up
    at(5)
    check(6)
    records.send(older, 200)
    (behind,) = records.deliveries(sub)
    at(70)
    track(records.conn)
    assert api.get(url)["recovered_at"]
    check(7)
    lease = records.claim(unwanted)
    outcome = filtered_out_settlement(SimpleNamespace(lease=lease), "payload.total > 100")
    record_lease_outcomes(records.conn, [outcome], worker_id=lease.worker_id)
    for id_ in (*waiting, behind):
        records.send(id_, 200)
    check(7)
    assert api.get(url)["account"]["filtered"] == 1


def test_removing_says_how_much_it_gives_up(app, as_role, records, sub, environ, db_url):
    records.dead(sub, 48)
    records.deliveries(sub, 2)
    path = f"/subscriptions/{sub}/confirm/remove"
    assert "2 waiting deliveries and 48 dead letters" in as_role("admin").get(path).text
    assert "and 48 failed deliveries" in portal_client(app, records).get(f"/portal{path}").text
    event = str(records.value("SELECT event_id FROM webhook_deliveries WHERE dead_at IS NOT NULL"))
    for command, loss in (
        (("subscription", "remove", str(sub)), "2 waiting deliveries and 48 dead letters"),
        (("tenant", "remove", "acme"), "1 subscription. This gives up 2 waiting deliveries and 48"),
        (("event", "erase", event), "gives up 1 dead letter,"),
    ):
        assert loss in Commands(environ, db_url).run_quietly(*command, status=2).stderr


def test_an_old_failure_is_not_told_as_todays(api, viewer, records, sub):
    pass_time(records.conn, -87 * DAY)
    make_failing(records, sub)
    assert "answers with an error" in str(api.get(f"/subscriptions/{sub}"))
    pass_time(records.conn, 0)
    for page in (viewer.get("/overview").text, viewer.get("/tenants/acme").text):
        assert "he endpoint answered 503" in page
        assert "endpoint answers" not in page
    assert "answered 503 (last seen" in str(api.get(f"/subscriptions/{sub}"))


def test_filtered_out_delivery_is_not_shown_as_discarded(api, records, sub):
    make_failing(records, sub)
    lease = records.claim(records.deliveries(sub)[0])
    outcome = filtered_out_settlement(SimpleNamespace(lease=lease), "payload.total > 100")
    record_lease_outcomes(records.conn, [outcome], worker_id=lease.worker_id)
    track(records.conn)
    assert "discarded" not in [
        each["kind"] for each in api.get(latest_incident(records))["timeline"]
    ]


def test_old_dead_letter_replayed_individually_counts_as_arrived(api, records, sub):
    (old,) = records.dead(sub, 1)
    recover(records, sub)
    make_failing(records, sub)
    url = latest_incident(records)
    assert api.get(url)["account"]["touched"] == 2
    api.call("POST", f"/deliveries/{old}/replay")
    deliver_all(records)
    assert api.get(url)["account"]["arrived"] == 2


def press(client, url, verb="send-missing"):
    form = button(client.get(url).text, verb)
    assert client.post(form.action, data=form.fields).status_code == 303
    return form.label


def test_send_missing_includes_addressed_internal_and_clock_skewed_events(
    operator, records, keyring
):
    sub = records.subscription(event_types=["a.*", "fencepost.*"], off_when_gone=True).id
    other = records.subscription(off_when_gone=True).id
    others_url = answer_410(records, other)
    url = answer_410(records, sub)  # its event passes the other by
    slow = Producer(keyring, clock=lambda: time.time_ns() - 600 * 10**9)
    with records.conn.transaction():
        publish_from_python(records.conn, "a.b", {}, producer=slow)
        publish_from_python(records.conn, "x.y", {}, subscription=sub, producer=slow)
        publish_internal_events(records.conn, [("fencepost.queue.old", {})], producer=slow)
    fan_out(records.conn)
    assert (press(operator, url), deliver_all(records)) == ("Turn on and replay 4 events", 4)
    assert (press(operator, others_url), deliver_all(records)) == ("Turn on and replay 3 events", 3)


def test_events_missed_while_off_stay_counted_if_their_type_becomes_private(
    app, api, records, off_on_410
):
    url = leave_20_passed_by(api, records, off_on_410)
    api.post("/event-types", json={"name": "a.b", "feature": "pro"}, status=201)
    page = portal_client(app, records).get(f"/portal{url}").text
    for words in (api.get(url)["summary"], text_of(page, "headline", "h1")):
        assert words.endswith("20 that passed it by are of types that it no longer takes")
    assert "account-passed_by" not in page


def test_private_type_counts_as_missed_only_while_the_tenant_has_access(
    api, operator, records, off_on_410
):
    url = answer_410(records, off_on_410)
    publish(records, 1)
    api.post("/event-types", json={"name": "a.b", "feature": "pro"}, status=201)
    publish(records, 20)
    api.patch("/tenants/acme", json={"features": ["pro"]})
    publish(records, 2)
    assert len(api.get(f"/events?passed_by={off_on_410}")["data"]) == 3
    assert (press(operator, url), deliver_all(records)) == ("Turn on and replay 4 events", 4)


@pytest.fixture
def crowded(records, monkeypatch):
    """An off endpoint whose 20 missed events follow more unrelated events than a page scans."""
    monkeypatch.setattr("fencepost.operations.accounts.MAX_COUNTED", 4)
    sub = records.subscription("erp", off_when_gone=True).id
    url = answer_410(records, sub)
    publish(records, 30, "globex")
    publish(records, 20, None)
    return sub, url


def test_send_missing_asks_again_if_other_tenants_events_capped_its_count(
    api, operator, records, crowded
):
    _, url = crowded
    offered = button(operator.get(url).text, "send-missing")
    assert offered.label == "Turn on and replay at least 1 event"
    again = button(operator.post(offered.action, data=offered.fields).text, "send-missing")
    assert again.label == "Turn on and replay 21 events"
    operator.post(again.action, data=again.fields)
    assert deliver_all(records) == 21
    review(records, 100)
    assert api.get(url)["summary"] == "erp works again"


def test_discard_missing_counts_exactly_despite_other_tenants_events(api, records, crowded):
    sub, url = crowded
    api.post(f"/subscriptions/{sub}/resume")
    recover(records, sub)
    api.post(f"{url}/discard-missing", json={"count": 1}, status=409)
    api.post(f"{url}/discard-missing", json={"count": 21})
    assert api.get(url)["summary"].endswith("20 that passed it by were given up by token ci admin")


def test_backfill_skips_events_discarded_after_it_started(api, operator, records, off_on_410):
    url = leave_20_passed_by(api, records, off_on_410)
    press(operator, url)
    assert press(operator, f"{url}/discard-missing", "discard-missing") == "Discard 20 events"
    assert deliver_all(records) == 0


def test_second_send_missing_sends_its_count_while_the_first_still_runs(
    operator, records, off_on_410
):
    url = answer_410(records, off_on_410)
    publish(records, 5)
    press(operator, url)
    answer_410(records, off_on_410)
    publish(records, 10)
    assert (press(operator, url), deliver_all(records)) == ("Turn on and replay 17 events", 17)


def test_summary_omits_the_actor_of_a_discard_that_was_undone(api, records, sub):
    mistaken, *_ = records.dead(sub, 3)
    recover(records, sub, after=100)
    records.discard(mistaken)
    records.send_again(mistaken)
    deliver_all(records)
    pass_time(records.conn, 200)
    api.post(f"{latest_incident(records)}/discard-missing")
    finish_discards(records)
    summary = api.get(latest_incident(records))["summary"]
    assert summary.endswith("2 were discarded by token ci admin")


def test_settled_incident_tells_later_erased_events_from_missing_ones(api, records, sub):
    url = f"/incidents/{make_failing(records, sub)}"
    deliver_all(records)
    review(records, 100, 1100)
    ends = (
        "has missed 1 event since; 1 was erased later",
        "not all events arrived: 2 were erased later",
    )
    for id_, end in zip(records.dead(sub, 2), ends, strict=True):
        erase_event_of(api, id_)
        assert api.get(url)["summary"].endswith(end)


def test_send_missing_command_reports_events_missed_after_settling(records, sub, environ, db_url):
    incident = make_failing(records, sub)
    deliver_all(records)
    review(records, 100, 1100)
    records.dead(sub, 1)
    printed = Commands(environ, db_url).run("incident", "send-missing", incident).stdout
    assert "does not send the 1 event missed since" in printed


@pytest.mark.usefixtures("sub")
def test_apply_mails_the_customer_about_pause_turn_off_and_resume(new_mail, environ, db_url):
    def apply(flags):
        entry = f"{{name: erp, tenant: acme, url: 'https://127.0.0.1/in', {flags}}}"
        Commands(environ, db_url).run("apply", "-f", "-", stdin=f"subscriptions: [{entry}]")
        return new_mail()[-1]

    assert "Its events wait" in apply("paused: true")
    assert "was turned off" in apply("turned_off: true")
    assert "was resumed" in apply("paused: false, turned_off: false")


def test_quiet_days_after_a_resume_do_not_count_toward_a_pause(api, records, sub, new_mail):
    answer_410(records, sub)
    new_mail()
    api.post(f"/subscriptions/{sub}/resume")
    review(records, 6 * DAY)
    assert new_mail() == []
    for day, state in (*((day, "active") for day in (6.1, 7, 8, 9, 10, 11)), (11.2, "paused")):
        pass_time(records.conn, day * DAY)
        records.send(records.deliveries(sub)[0], 503)
        track(records.conn)
        assert api.get(f"/subscriptions/{sub}")["state"] == state


def test_failure_after_a_resume_mails_the_customer_once(api, records, sub, new_mail):
    answer_410(records, sub)
    new_mail()
    api.post(f"/subscriptions/{sub}/resume")
    records.dead(sub, 1)
    review(records, 700)
    assert "keeps failing" in new_mail()[-1]
    assert new_mail() == []


def test_the_mail_about_a_recovery_names_a_later_pause(api, records, sub, new_mail):
    records.dead(sub, 10)
    review(records, 700)
    assert "keeps failing" in new_mail()[-1]
    recover(records, sub, after=800)
    api.post(f"/subscriptions/{sub}/pause")
    new_mail()
    review(records, 1800)
    assert "It is paused now" in new_mail()[-1]


def test_a_tenants_resume_closes_no_alert(api, records, sub):
    def list_changes(*times):
        for seconds in times:
            review(records, seconds)
            with records.conn.transaction():
                breaches = alerts.read_threshold_breaches(records.conn)
                changed = alerts.open_and_close_alerts(records.conn, breaches)
            yield from (each.kind for each in changed if each.subscription_id)

    records.dead(sub, 10)
    assert list(list_changes(700, 720)) == ["subscription.failing"]
    api.post("/tenants/acme/pause")
    api.post("/tenants/acme/resume")
    assert list(list_changes(740, 4000, 4020)) == []


def test_incident_opened_by_0_5_0_inherits_events_missed_while_off(api, records, off_on_410):
    first = answer_410(records, off_on_410)
    publish(records, 20)
    api.post(f"/subscriptions/{off_on_410}/resume")
    records.conn.execute("UPDATE webhook_incidents SET settled_at = closed_at")  # as 0.5.0 did
    second = answer_410(records, off_on_410)
    migration = (ROOT / "migrations/sql/0135_old_rows.sql").read_text()
    records.conn.execute(re.search(r"UPDATE webhook_incidents.*?;", migration, re.DOTALL)[0])
    review(records, 100)
    assert api.get(first)["stage"] == "settled"
    api.post(f"{second}/send-missing", json={"count": 22})
    assert deliver_all(records) == 22


def test_send_missing_includes_events_that_await_fan_out(operator, records, off_on_410):
    url = answer_410(records, off_on_410)
    records.conn.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    assert (press(operator, url), deliver_all(records)) == ("Turn on and replay 2 events", 1)
    fan_out(records.conn)
    pass_time(records.conn, 2)
    assert deliver_all(records) == 1


def test_event_relayed_after_settling_is_mailed_as_missing_and_can_be_sent(
    api, records, off_on_410, new_mail, db_url
):
    answer_410(records, off_on_410)
    new_mail()
    (passed,) = publish(records, 1)
    api.post(f"/subscriptions/{off_on_410}/resume")
    recover(records, off_on_410)
    api.post(f"{(url := latest_incident(records))}/discard-missing")
    finish_discards(records)
    review(records, 2500)
    assert api.get(url)["stage"] == "settled"
    assert "1 that passed it by was given up" in " ".join(new_mail())

    records.conn.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    records.conn.execute(
        "UPDATE webhook_events e SET relayed_at = e.created_at, created_at = p.created_at"
        " FROM webhook_events p, webhook_tenant_outbox o WHERE p.id = %s AND e.id = o.event_id",
        (passed,),
    )
    records.conn.execute("INSERT INTO webhook_source_marks VALUES (gen_random_uuid(), 1, 'a')")
    fan_out(records.conn)
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        step = SettleIncidentsStep(link)
        for _ in range(30):
            step()
    assert "has missed 1 event" in new_mail()[-1]
    api.post(f"{url}/send-missing", json={"count": 1})
    assert deliver_all(records) == 1


def test_summary_does_not_claim_that_events_deleted_by_retention_arrived(api, records, off_on_410):
    url = leave_20_passed_by(api, records, off_on_410, turned_on_after=10 * DAY)
    api.patch(f"/subscriptions/{off_on_410}", json={"event_types": ["x.y"]})
    review(records, 10 * DAY + 200, 31 * DAY)
    delete_expired_events(records.conn, keep=timedelta(days=30))
    assert api.get(url)["summary"] == "acme/erp works again"


def test_filter_failure_sends_no_mail_once_the_filter_is_removed(records, sub, new_mail):
    make_failing(records, sub)
    records.conn.execute("UPDATE webhook_incidents SET cause = 'filter_failed'")
    review(records, 700)
    assert new_mail() == []


def test_no_pause_warning_is_mailed_after_the_url_is_edited(api, records, sub, new_mail):
    make_failing(records, sub)
    review(records, 700)
    assert new_mail()
    api.patch(f"/subscriptions/{sub}", json={"url": "https://127.0.0.1/right"})
    review(records, 4.5 * DAY)
    assert new_mail() == []


def test_removing_an_endpoint_that_is_off_settles_its_incident(api, records, off_on_410):
    url = answer_410(records, off_on_410)
    api.call("DELETE", f"/subscriptions/{off_on_410}", status=204)
    track(records.conn)
    assert api.get(url)["stage"] == "settled"


@pytest.mark.slow
@pytest.mark.parametrize("off_when_gone", [False, True])
def test_send_missing_keeps_an_ordered_subscriptions_order(
    api, operator, records, settings, db_url, off_when_gone
):
    first = iter([410])
    with (
        Receiver(lambda _: Answer(next(first, 200))) as shop,
        WorkerThread(Worker(settings(db_url))),
    ):
        api.subscribe(url=shop.url, ordered=True, off_when_gone=off_when_gone)
        for number in range(10):
            api.publish("a.b", b"%d" % number)
        (incident,) = eventually(lambda: api.get("/incidents")["data"])
        eventually(lambda: not records.value("SELECT count(*) FROM webhook_tenant_outbox"))
        press(operator, f"/incidents/{incident['id']}")
        api.publish("a.b", b"10")
        assert [int(each.body) for each in shop.wait_for(12)] == [0, *range(11)]


def test_turning_an_endpoint_off_reports_its_alert_as_closed_not_resolved(api, records, sub):
    for is_off in (False, True):
        api.post(f"/subscriptions/{sub}/pause", json={"off": is_off})
        with records.conn.transaction():
            breaches = alerts.read_threshold_breaches(records.conn)
            (alert,) = alerts.open_and_close_alerts(records.conn, breaches)
    assert alert.summary.startswith("Closed after")


@pytest.mark.parametrize("per_batch", [2, 1000])
def test_events_with_clock_skewed_ids_are_counted_listed_and_backfilled(
    app, api, records, off_on_410, keyring, monkeypatch, per_batch
):
    monkeypatch.setattr(backfills, "BACKFILL_EVENTS_PER_BATCH", per_batch)

    def publish_with_clock(hours, tenant="acme"):
        wrong = Producer(keyring, clock=lambda: time.time_ns() + int(hours * 3600e9))
        with records.conn.transaction():
            return str(publish_from_python(records.conn, "a.b", {}, tenant=tenant, producer=wrong))

    url = answer_410(records, off_on_410)
    ids = [publish_with_clock(hours) for hours in (900, 2, 1, 0, -1, -2, -3, -900)]
    publish_with_clock(-2, "globex")
    fan_out(records.conn)
    query = f"/events?passed_by={off_on_410}&from=-1m&to=-0s&limit=6"
    first = api.get(query)
    rest = api.get(f"{query}&after={first['next']}")
    assert [each["id"] for each in first["data"] + rest["data"]] == ids
    label = press(portal_client(app, records), f"/portal{url}")
    assert (label, deliver_all(records)) == ("Turn on and replay 9 events", 9)


def test_discard_missing_gets_409_while_a_missed_event_is_uncommitted(
    api, records, off_on_410, db_url
):
    url = answer_410(records, off_on_410)
    publish(records, 2)
    with psycopg.connect(db_url) as newer, psycopg.connect(db_url) as older:
        older.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
        api.post(f"/subscriptions/{off_on_410}/resume")
        newer.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
        api.post(f"{url}/discard-missing", json={"count": 3}, status=409)
        older.commit()
        api.post(f"{url}/discard-missing", json={"count": 3}, status=409)
        api.post(f"{url}/discard-missing", json={"count": 4})


@pytest.mark.parametrize(("end", "stage"), [("commit", "recovered"), ("rollback", "settled")])
def test_settling_waits_for_transactions_that_published_while_off(
    api, records, off_on_410, db_url, end, stage
):
    url = answer_410(records, off_on_410)
    with psycopg.connect(db_url) as application:
        application.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
        api.post(f"{url}/send-missing")
        deliver_all(records)
        review(records, 100, 2000)
        assert "othing is missing" not in api.get(url)["summary"]
        getattr(application, end)()
    review(records, 4000)
    assert api.get(url)["stage"] == stage


def test_resume_dialog_says_that_events_awaiting_fan_out_are_not_counted(app, api, records, sub):
    def read_dialog():
        page = portal_client(app, records).get(f"/portal/subscriptions/{sub}/confirm/resume")
        return text_of(page.text, "waiting", "p")

    api.post(f"/subscriptions/{sub}/pause")
    records.conn.execute("SELECT webhook_publish('a.b', '{}', tenant => 'acme')")
    pass_time(records.conn, 60)
    assert read_dialog().startswith("Events that are not queued yet are not counted")
    fan_out(records.conn)
    assert re.fullmatch(r"1 event has waited for [\w .]{,12}", read_dialog())


def test_event_delivered_during_counting_is_counted_once(api, records, sub):
    make_failing(records, sub)
    url = latest_incident(records)
    touched = api.get(url)["account"]["touched"]
    count = accounts._count_places  # noqa: SLF001

    def count_and_deliver(*args):
        counted = count(*args)
        deliver_all(records)
        return counted

    with patch.object(accounts, "_count_places", count_and_deliver):
        assert api.get(url)["account"]["touched"] == touched


def test_concurrent_send_missing_calls_send_each_event_once(app, records, off_on_410):
    url = answer_410(records, off_on_410)
    publish(records, 5)
    tokens = {"admin": records.token("admin")}
    both_have_counted = threading.Barrier(2, timeout=30)
    with (
        patch(
            "fencepost.operations.incidents.require_no_more_than_shown",
            lambda *_: both_have_counted.wait(),
        ),
        ThreadPoolExecutor() as pool,
    ):
        callers = [Api(app.test_client(), tokens) for _ in range(2)]
        list(pool.map(lambda api: api.post(f"{url}/send-missing"), callers))
    assert (deliver_all(records), deliver_all(records)) == (6, 0)


def test_the_overview_names_a_pause_although_no_delivery_is_stored(api, viewer, sub):
    api.post(f"/subscriptions/{sub}/pause")
    page = viewer.get("/", follow_redirects=True).text
    assert "The subscription is paused" in text_of(page, "sentence", "p")


def test_a_tenants_pause_holds_a_removed_endpoints_events_and_discards_none(api, records, sub):
    url = answer_410(records, sub)
    api.post("/tenants/acme/pause")
    publish(records, 3)
    api.call("DELETE", f"/subscriptions/{sub}", status=204)
    track(records.conn)
    assert api.get(url)["account"]["held"] == 3
    api.post("/tenants/acme/resume", json={"waiting": "discard"})
    assert api.get("/discards")["data"] == []


def test_timed_out_search_for_missed_events_falls_back_to_a_capped_search(
    api, records, off_on_410, monkeypatch
):
    url = leave_20_passed_by(api, records, off_on_410)
    api.post(f"{url}/discard-missing")
    search = tracking.accounts.read_off_periods

    def times_out(conn, *args, maximum):
        if maximum is None:
            conn.execute("DO 'BEGIN RAISE query_canceled; END'")
        return search(conn, *args, maximum=maximum)

    with monkeypatch.context() as patch:
        patch.setattr(tracking.accounts, "read_off_periods", times_out)
        review(records, 2500)
    assert api.get(url)["stage"] == "settled"
