"""How a subscription's health changes, and what it costs to know."""

from __future__ import annotations

import socket
from datetime import timedelta

import pytest

from fencepost.deliveries.states import Cause
from fencepost.encryption.keyring import Keyring
from fencepost.models import ErrorClass, FailureCode, Tenant
from fencepost.publish import Producer
from fencepost.shapes.convert import alert_json
from fencepost.stats.alerts import AlertKind, Reading, readings_of
from fencepost.stats.health import Diagnosis, Health, diagnose_tenants
from fencepost.store import alerts, backlog, diagnoses
from fencepost.store.backlog import read_last_failures
from fencepost.store.publishing import publish_test
from fencepost.store.settlements import note_health
from fencepost.worker.worker import Worker
from support.dashboard import portal_client
from support.factories import publish, stop_time, subscribe
from support.moves import roll, settle
from support.postgres import rows_read
from support.receiver import Receiver
from support.stage import add_minute
from support.waiting import eventually
from support.workers import WorkerThread

MINUTE = timedelta(minutes=1)


def seen(stage, sub):
    found = diagnoses.read_diagnoses(stage.conn, [sub])[sub]
    is_listed = sub in diagnoses.read_survey(stage.conn).found
    assert is_listed == (found.health not in {Health.HEALTHY, Health.PAUSED})
    return found.health, *(each.reason.code for each in found.problems)


def alerted(stage):
    return [each.kind for each in readings_of(diagnoses.read_survey(stage.conn))]


@pytest.fixture
def at(stage):
    """Move the database's clock to so many minutes after the start."""
    start = stage.value("SELECT date_trunc('minute', fencepost_now()) + interval '1 minute'")

    def move(minutes):
        stop_time(stage.conn, start + minutes * MINUTE)
        stage.beat()
        return start + minutes * MINUTE

    return move


def send(stage, sub, status, id_=None):
    id_ = id_ or stage.deliveries(sub)[0]
    lease = stage.claim(id_)
    stage.attempt(lease)
    stage.settle(lease, status, delay=9e6)
    note_health(stage.conn, failing=[sub] * (status != 200), succeeding=[sub] * (status == 200))
    roll(stage.conn)
    return id_


def test_the_thresholds(stage, at):
    now = at(0)
    expected = {}
    for ago, failed, health in (
        (1, 5, "healthy"), (1, 6, "degraded"), (1, 49, "degraded"), (1, 50, "failing"),
        (5, 50, "failing"), (6, 50, "recovering"), (6, 49, "healthy"), (15, 50, "healthy"),
    ):  # fmt: skip
        sub = stage.subscription().id
        add_minute(stage, sub, now - ago * MINUTE, ended=100, failed=failed, delivered=100 - failed)
        expected[sub] = health
    assert {sub: seen(stage, sub)[0] for sub in expected} == expected


def test_a_quiet_endpoint_fails_until_a_success_and_then_recovers(stage, at):
    at(0)
    sub = stage.subscription().id
    first = send(stage, sub, 503)
    for minute in (0, 120):
        at(minute)
        assert seen(stage, sub) == ("failing", "http_5xx")
        assert alerted(stage) == [AlertKind.SUBSCRIPTION_FAILING]
    send(stage, sub, 200, first)
    for minute, health in ((120, "recovering"), (134, "recovering"), (136, "healthy")):
        at(minute)
        assert (seen(stage, sub), alerted(stage)) == ((health,), [])
    at(150)
    diagnoses.forget_signs(stage.conn)
    assert stage.value("SELECT count(*) FROM webhook_recoveries") == 0


def test_a_success_ends_failing_only_once_the_failures_have_stopped(stage, at):
    sub = stage.subscription().id
    for second, status in enumerate((503, 503, 503, 200)):
        at(second / 60)
        send(stage, sub, status)
    assert seen(stage, sub) == ("failing", "http_5xx")
    at(0.5)
    assert seen(stage, sub)[0] == "recovering"


def test_one_rejection_is_failing_but_alerts_only_if_it_happens_again(stage, at):
    at(0)
    sub = stage.subscription().id
    send(stage, sub, 404)
    at(8)
    assert (seen(stage, sub), alerted(stage)) == (("failing", "http_4xx"), [])
    send(stage, sub, 404)
    at(30)
    assert alerted(stage) == [AlertKind.SUBSCRIPTION_FAILING]


@pytest.mark.slow
def test_a_broken_filter_shows_until_its_dead_letters_are_dealt_with(app, as_role, stage, at):
    at(0)
    sub = stage.subscription(tenant="acme", filter="payload.coupon.code == 'X'").id
    (good,) = stage.deliveries(sub)
    at(0.01)
    for id_ in (dead := stage.deliveries(sub, 2)):
        settle(stage.conn, stage.claim(id_), Cause.REFUSE, error=ErrorClass.FILTER_FAILED)
    at(0.02)
    send(stage, sub, 200, good)  # the earlier event's request ends last
    with stage.conn.transaction():
        backlog.recount(stage.conn)
    for minute in (1, 7, 60):
        at(minute)
        assert seen(stage, sub) == ("failing", "filter_failed")
        assert alerted(stage) == [AlertKind.SUBSCRIPTION_FAILING]
    for page in (
        as_role("viewer").get("/subscriptions"),
        portal_client(app, stage).get("/portal/subscriptions"),
    ):
        assert "the filter could not be evaluated" in page.text
    (notice,) = stage.deliveries(sub, event_type="fencepost.endpoint.failing")
    stage.conn.execute(
        "UPDATE webhook_events SET only_subscription_id = %s WHERE event_type ^@ 'fencepost.'",
        (sub,),
    )
    send(stage, sub, 200, notice)  # it skips the filter
    at(61)
    assert seen(stage, sub) == ("failing", "filter_failed")
    send(stage, sub, 200)
    stage.conn.execute("UPDATE webhook_subscriptions SET name = 'b', updated_at = fencepost_now()")
    assert seen(stage, sub) == ("degraded", "filter_failed")
    assert "1 is degraded" in as_role("admin").get("/overview").text
    for id_ in dead:
        stage.discard(id_)
    assert seen(stage, sub) == ("healthy",)


def test_an_alert_names_the_endpoints_tenant(stage):
    sub = stage.subscription("hooks", tenant="acme").id
    with stage.conn.transaction():
        (alert,) = alerts.follow(stage.conn, [Reading(AlertKind.SUBSCRIPTION_PAUSED, sub, 0, "x")])
    shown = alert_json(alert)
    assert (shown["tenant"], shown["summary"]) == ("acme", "acme/hooks is paused: x")


def test_a_customer_reads_the_token_servers_answer(app, stage):
    sub = stage.subscription(tenant="acme").id
    lease = stage.claim(stage.deliveries(sub)[0])
    stage.attempt(lease)
    said = "the token server answered 401 (invalid_client)"
    settle(
        stage.conn,
        lease,
        Cause.RETRY,
        error=ErrorClass.TOKEN_UNAVAILABLE,
        message=said,
        detail={"code": FailureCode.TOKEN_REFUSED},
    )
    assert said in portal_client(app, stage).get(f"/portal/subscriptions/{sub}").text


def test_a_failure_that_a_worker_forgot_to_clear_is_not_failing(stage, at):
    at(0)
    sub = stage.subscription().id
    note_health(stage.conn, failing=[sub], succeeding=[])
    at(1)
    stage.send(stage.deliveries(sub)[0], 200)
    at(30)
    assert seen(stage, sub) == ("healthy",)


@pytest.mark.parametrize(
    ("endpoints", "health"),
    [
        ([], "healthy"),
        (["healthy", "degraded", "failing", "paused"], "failing"),
        (["healthy", "paused"], "degraded"),
        (["paused", "paused"], "paused"),
    ],
)
def test_a_tenant_has_the_worst_health_of_its_endpoints(endpoints, health):
    acme = Tenant("acme", None, None, None, None, None, None)
    parts = [Diagnosis(Health(each), tenant="acme") for each in endpoints]
    found = diagnose_tenants([acme], [*parts, Diagnosis(Health.FAILING, tenant="globex")])
    assert found["acme"].health == health


@pytest.mark.slow
def test_a_real_worker_reports_what_it_could_not_send(stage, db_url, settings, endpoint_keyring):
    def add(name, keyring=endpoint_keyring, **columns):
        return subscribe(stage.conn, keyring, url, name=name, **columns)[0]

    with socket.socket() as proxy:  # bound, but nobody listens
        proxy.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        subs = {
            "filter_failed": add("filtered", filter="payload.missing > 1"),
            "key_unavailable": add("sealed", Keyring.parse(Keyring.generate())),
            "local_error": add("plain"),
        }
        publish(stage.conn, "invoice.paid")
        chosen = settings(db_url, outgoing_proxy=url)
        with WorkerThread(Worker(chosen)):
            for code, sub in subs.items():
                eventually(lambda: diagnoses.read_diagnoses(stage.conn, [sub])[sub].problems)  # noqa: B023
                assert seen(stage, sub) == ("failing", code)
    failing = stage.conn.execute("SELECT subscription_id FROM webhook_failing_subscriptions")
    assert failing.fetchall() == [(subs["filter_failed"],)]  # ours never lead to a pause


@pytest.mark.slow
@pytest.mark.parametrize("status", [410, 503])
def test_a_failed_test_event_counts_nowhere(
    stage, db_url, settings, keyring, endpoint_keyring, status
):
    with Receiver(status) as receiver:
        sub, _ = subscribe(stage.conn, endpoint_keyring, receiver.url, max_attempts=2)
        with stage.conn.transaction():
            publish_test(stage.conn, sub, producer=Producer(keyring), actor="test")
        with WorkerThread(Worker(settings(db_url))) as running:
            eventually(lambda: stage.value("SELECT dead_at FROM webhook_deliveries"))
            assert not running.worker.in_flight.slowdowns()
    roll(stage.conn)
    assert seen(stage, sub) == ("healthy",)
    assert stage.value("SELECT count(*) FROM webhook_failing_subscriptions") == 0
    assert read_last_failures(stage.conn, [sub]) == {}


def test_a_survey_reads_no_idle_subscription_and_estimates_what_it_leaves_out(stage):
    conn = stage.conn
    conn.execute(
        "INSERT INTO webhook_subscriptions"
        " (id, name, endpoint_sealed, endpoint_origin, endpoint_masked)"
        " SELECT gen_random_uuid(), n, '', '', '' FROM generate_series(1, 3000) n"
    )
    conn.execute(
        "INSERT INTO webhook_failing_subscriptions (subscription_id, since)"
        " SELECT id, fencepost_now() FROM webhook_subscriptions LIMIT 100"
    )
    conn.execute("ANALYZE")
    with conn.transaction():
        before = rows_read(conn, "webhook_subscriptions")
        survey = diagnoses.read_survey(conn, most=20)
        assert rows_read(conn, "webhook_subscriptions") - before < 300
    assert (len(survey.found), survey.count()[Health.FAILING]) == (20, 100)
