"""The overview's headline names the worst known problem, and its backlog is split by reason."""

import html
import re
from datetime import timedelta

import pytest

from fencepost.deliveries.states import Cause, State
from fencepost.health.failing_types import find_failing_types
from fencepost.models import ErrorClass
from fencepost.store.health.diagnoses import ReleasedDelivery, record_release_reasons
from fencepost.store.health.excuses import withdraw_failures
from fencepost.store.sending.settlements import (
    LeaseOutcome,
    pause_after_410_gone,
    record_lease_outcomes,
)
from fencepost.store.statistics import backlog, failing_types
from support.dashboard import matches, portal_client, tiles
from support.factories import publish, stop_time
from support.transitions import roll, track

pytestmark = pytest.mark.slow

HOLD = """INSERT INTO webhook_sending_holds (event_types, reason, started_by)
          VALUES ('{refund.*}', 'a bad deploy', 'dana')"""
ROUTE = """INSERT INTO webhook_routes (name, failing_since, failed_at)
           VALUES ('proxy', fencepost_now() - interval '1 minute', fencepost_now())"""
SOURCE = """
    INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds,
                                 problem)
    VALUES (gen_random_uuid(), 'shop', '', 'db', 'public', 0, 'no <answer>')"""


@pytest.fixture(autouse=True)
def _worker(records):
    tick(records)
    records.beat()


def tick(records, seconds=0.01):
    stop_time(records.conn, records.value("SELECT fencepost_now()") + timedelta(seconds=seconds))


def headline(page):
    return " ".join(re.sub(r"<[^>]*>", "", re.search(r"<h1.*?</h1>", page, re.DOTALL)[0]).split())


def items(page):
    return re.findall(r'<li class="tone-\w+" data-testid="([\w-]+)"', page)


def as_tenant(app, records, path):
    headers = {"Authorization": f"Bearer {records.token(tenant='acme')}"}
    answer = app.test_client().get(path, headers=headers)
    assert answer.status_code == 200
    return answer.text


def time_out(records, sub):
    leases = [records.claim(id_) for id_ in records.deliveries(sub, 10)]
    for lease in leases:
        records.attempt(lease)
    how = {"error": ErrorClass.TIMEOUT, "delay": timedelta(hours=1)}
    outcomes = [LeaseOutcome(each, State.ATTEMPTED, Cause.RETRY, **how) for each in leases]
    record_lease_outcomes(records.conn, outcomes, worker_id="worker-a")
    track(records.conn)


def play(records, sub, story, status=404):
    """Send an order for each o and a refund for each r or p. Capitals fail."""
    for letter in story:
        tick(records)
        type_ = {"o": "order.paid", "r": "refund.created", "p": "refund.paid"}[letter.lower()]
        (id_,) = records.deliveries(sub, event_type=type_)
        records.send(id_, status if letter.isupper() else 200)


def defer(records, sub, count, reason, days):
    ids = records.deliveries(sub, count, due=f"fencepost_now() + interval '{days} days'")
    records.conn.execute(
        "UPDATE webhook_deliveries SET deferred_for = %s, deferred_from = created_at,"
        " deferred_until = next_attempt_at WHERE id = ANY (%s)",
        (reason, ids),
    )


def test_worst_problem_is_the_headline_and_the_others_stay_listed(app, viewer, records):
    time_out(records, records.subscription(tenant="acme").id)
    assert headline(viewer.get("/overview").text) == "Deliveries are failing"
    publish(records.conn, "a.b")
    tick(records, 70)
    records.beat()
    assert headline(viewer.get("/overview").text) == "Events are waiting for fan-out"
    expected = ["ours-fan-out", "unhealthy"]
    for change, kind, words in (
        (SOURCE, "source", "Events from source shop are not coming in"),
        (ROUTE, "route", "Our proxy is failing"),
        (HOLD, "hold", "Sending is on hold for refund.*"),
    ):
        records.conn.execute(change)
        page = viewer.get("/overview").text
        expected.insert(0, f"ours-{kind}")
        assert (headline(page), items(page)) == (words, expected)
    assert "no &lt;answer&gt;" in page
    metrics = viewer.get("/metrics").text
    for line in ('route_failing{route="proxy"} 1', "holds 1", "outbox_events 1"):
        assert f"fencepost_{line}" in metrics
    records.conn.execute("DELETE FROM webhook_workers")
    page = viewer.get("/overview").text
    assert headline(page) == "Not delivering: no worker is running"
    assert "us or them" not in page
    for path in ("/overview", "/dlq"):
        assert not re.search("Our proxy|source shop|bad deploy", as_tenant(app, records, path))


def test_proxy_failure_is_listed_once_for_all_subscriptions(viewer, records):
    for number in range(4):
        (id_,) = records.deliveries(records.subscription(tenant=f"t{number}").id)
        release = ReleasedDelivery(id_, "local_error", "the proxy cannot be reached")
        record_release_reasons(records.conn, [release])
    page = viewer.get("/overview").text
    assert (headline(page), items(page)) == ("Our proxy is failing", ["ours-route"])
    assert "4 subscriptions" in page


def test_failures_on_one_host_are_grouped_as_a_host_outage(viewer, records):
    for number in range(5):
        time_out(records, records.subscription(tenant=f"t{number}").id)
    page = viewer.get("/overview").text
    assert items(page) == ["host"]
    assert "5 of them are on hooks.example.test" in page
    assert "one host, hooks.example.test" in viewer.get("/dlq").text


def test_a_timeout_is_blamed_on_a_side_only_with_evidence(viewer, records):
    def blame():
        roll(records.conn)
        is_theirs = "their side" in viewer.get("/overview").text
        return is_theirs, re.search(r"<small><b>(.*?)\.", viewer.get("/dlq").text)[1]

    well = records.subscription("well").id
    play(records, well, "o")
    tick(records)
    time_out(records, silent := records.subscription("silent").id)
    assert blame() == (False, "Unclear")
    tick(records, 5)
    play(records, well, "o")
    assert blame() == (True, "Likely them")
    records.conn.execute("UPDATE webhook_incidents SET told_at = fencepost_now()")
    withdraw_failures(records.conn, [silent])
    assert blame() == (False, "Likely us")


@pytest.mark.parametrize("status", [404, 503])
def test_a_type_that_always_fails_is_named(app, viewer, records, status):
    sub = records.subscription("erp", tenant="acme").id
    play(records, sub, "oRoRoRo", status)
    for client, root in ((viewer, ""), (portal_client(app, records), "/portal")):
        assert "All of refund.created fails" in client.get(f"{root}/subscriptions/{sub}").text
    page = viewer.get("/overview").text
    assert headline(page) == "All of refund.created fails at acme/erp"
    link = re.search(r'"failing-type".*?href="(/[^"]+)', page, re.DOTALL)[1]
    assert matches(viewer, html.unescape(link)) == "3"
    play(records, records.subscription("crm").id, "oRo", status)
    assert headline(viewer.get("/overview").text) == "All of refund.created fails"
    assert headline(as_tenant(app, records, "/overview")) == "All of refund.created fails at erp"


@pytest.mark.parametrize("story", ["oRoRo", "oRRR", "oRORORo", "oRoRoRor", "rRoRoRo", "oRPRPRPo"])
def test_random_failures_and_outages_are_not_blamed_on_a_type(records, story):
    play(records, records.subscription().id, story, 503)
    assert named_types(records) == []


def named_types(records):
    sample = failing_types.sample_types(records.conn)
    return [each.event_type for each in find_failing_types(sample)]


@pytest.mark.parametrize(
    ("story", "status"), [("oRPRPRPo", 404), ("oRPRPRP", 404), ("oRPRPoRPo", 503)]
)
def test_types_that_fail_together_are_named(records, story, status):
    play(records, records.subscription().id, story, status)
    assert named_types(records) == ["refund.created", "refund.paid"]


def test_failing_type_is_found_behind_thousands_of_newer_deliveries(records):
    sub = records.subscription().id
    play(records, sub, "oRRRo")
    tick(records)
    records.deliveries(sub, 2_100)
    assert named_types(records) == ["refund.created"]


@pytest.mark.parametrize(
    ("method", "body"), [("DELETE", None), ("PATCH", {"event_types": ["order.*"]})]
)
def test_unsubscribed_type_is_not_reported_as_failing(app, records, method, body):
    sub = records.subscription().id
    play(records, sub, "oRRRo")
    headers = {"Authorization": f"Bearer {records.token('admin')}"}
    path = f"/api/v1/subscriptions/{sub}"
    assert app.test_client().open(path, method=method, json=body, headers=headers).status_code < 300
    assert named_types(records) == []


def test_missing_worker_does_not_mark_healthy_subscriptions_as_failing(viewer, records):
    sub = records.subscription("well").id
    play(records, sub, "oOoo", 503)
    time_out(records, records.subscription("silent").id)
    records.deliveries(sub, 3)
    tick(records, 600)
    page = viewer.get("/overview").text
    assert headline(page) == "Not delivering: no worker is running"
    assert re.findall(r"<h3>(well|silent)<", page) == ["silent"]


def test_the_headline_says_when_deliveries_wait_or_are_paused(viewer, records):
    sub = records.subscription().id
    records.deliveries(sub, due="fencepost_now() + interval '1 hour'")
    assert headline(viewer.get("/overview").text) == "Deliveries are waiting"
    records.deliveries(sub)
    pause_after_410_gone(records.conn, [sub], worker_id="a")
    assert headline(viewer.get("/overview").text) == "Deliveries are paused"
    records.subscription("idle")
    assert headline(viewer.get("/overview").text) == "Some deliveries are paused"


def test_failing_type_is_found_at_one_endpoint_among_busier_ones(records, monkeypatch):
    monkeypatch.setattr(failing_types, "DELIVERIES_SAMPLED", 3)
    sub = records.subscription("erp").id
    play(records, sub, "oRRRo")
    play(records, records.subscription("busy").id, "rrr")
    (found,) = find_failing_types(failing_types.sample_types(records.conn))
    assert (found.subscription_ids, found.failed, found.is_everywhere) == ([sub], 3, False)


def test_backlog_counts_deferrals_outbox_events_and_retries_separately(
    app, viewer, records, monkeypatch
):
    sub = records.subscription(tenant="acme").id
    defer(records, sub, 4, "hold", 1000)
    assert backlog.read_backlog(records.conn).next_due_at is None
    defer(records, sub, 3, "endpoint", 3)
    assert backlog.read_backlog(records.conn).next_due_at is None
    defer(records, sub, 1, "endpoint", 0)  # its last request is due
    records.deliveries(sub, 2, due="fencepost_now() + interval '1 hour'")
    records.value("SELECT webhook_publish('a.b'::text, '{}'::bytea, tenant => 'acme'::text)")
    expected = {"waiting": "1", "sleeping": "2", "down": "3", "on-hold": "4", "outbox": "1"}
    paths = ("/overview", f"/subscriptions/{sub}")
    pages = [viewer.get(path).text for path in (*paths, "/tenants/acme")]
    for page in (*pages, *(as_tenant(app, records, path) for path in paths)):
        assert {name: tiles(page)[name][0] for name in expected} == expected
    assert tiles(pages[0])["backlog"][0] == "11"
    for name in ("sleeping", "down", "on-hold"):
        assert matches(viewer, tiles(pages[0])[name][1]) == expected[name]
    assert "3 waiting for the endpoint" in viewer.get("/subscriptions").text
    assert "4 on hold" in viewer.get("/overview/waiting").text
    monkeypatch.setattr(backlog, "MAX_EXACT_BACKLOG_SIZE", 2)
    estimate = backlog.count_or_estimate_backlog(records.conn)
    for each in (estimate, backlog.read_subscription_backlogs(records.conn, [sub])[sub]):
        assert (each.waiting, each.sleeping, each.down, each.on_hold) == (1, 2, 3, 4)


def test_outbox_events_count_as_backlog_before_any_worker_has_run(viewer, records):
    records.conn.execute("DELETE FROM webhook_workers")
    publish(records.conn, "a.b", 2)
    page = viewer.get("/overview").text
    assert headline(page).startswith("Not delivering")
    assert tiles(page)["backlog"][0] == "2"
