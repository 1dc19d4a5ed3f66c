"""Changes of a subscription's health, and the cost of surveying all subscriptions."""

import socket
from datetime import timedelta

import pytest

from fencepost.deliveries.states import Cause
from fencepost.encryption.keyring import Keyring
from fencepost.health.alerts import AlertKind, ThresholdBreach
from fencepost.health.diagnosis import HealthDiagnosis, diagnose_tenants
from fencepost.health.incidents import HealthStatus
from fencepost.models import ErrorClass, FailureSubcategory, Tenant
from fencepost.producer import Producer
from fencepost.shapes.convert import alert_json
from fencepost.store.health import alerts, diagnoses
from fencepost.store.publishing.publish import publish_test_event
from fencepost.store.statistics.endpoints import read_last_failures
from fencepost.worker.worker import Worker
from support.dashboard import portal_client
from support.factories import publish, stop_time, subscribe
from support.postgres import rows_read
from support.receiver import Receiver
from support.transitions import alerted, roll, settle, track
from support.waiting import eventually
from support.workers import WorkerThread

MINUTE = timedelta(minutes=1)


def seen(records, sub):
    track(records.conn)
    found = diagnoses.diagnose_subscriptions(records.conn, [sub])[sub]
    is_listed = sub in diagnoses.survey_subscription_health(records.conn).found
    assert is_listed == (found.health not in {HealthStatus.HEALTHY, HealthStatus.PAUSED})
    return found.health, *(each.reason.code for each in found.problems)


@pytest.fixture
def at(records):
    """Move the database's clock to so many minutes after the start."""
    start = records.value("SELECT date_trunc('minute', fencepost_now()) + interval '1 minute'")

    def move(minutes):
        stop_time(records.conn, start + minutes * MINUTE)
        records.beat()
        return start + minutes * MINUTE

    return move


def send(records, sub, status, id_=None):
    id_ = id_ or records.deliveries(sub)[0]
    lease = records.claim(id_)
    records.attempt(lease)
    records.settle(lease, status, delay=9e6)
    roll(records.conn)
    return id_


def test_a_quiet_endpoint_fails_until_a_success_and_then_recovers(records, at):
    at(0)
    sub = records.subscription().id
    first = send(records, sub, 503)
    assert seen(records, sub) == ("degraded", "http_5xx")
    at(1)
    send(records, sub, 503, first)
    for minute, alert in ((1, []), (120, [AlertKind.SUBSCRIPTION_FAILING])):
        at(minute)
        assert (seen(records, sub), alerted(records.conn)) == (("failing", "http_5xx"), alert)
    send(records, sub, 200, first)
    for minute, health in ((120, "recovering"), (134, "recovering"), (136, "healthy")):
        at(minute)
        assert (seen(records, sub)[0], alerted(records.conn)) == (health, [])


def test_a_success_ends_failing_only_once_the_failures_have_stopped(records, at):
    sub = records.subscription().id
    for second, status in enumerate([503] * 10 + [200]):
        at(second / 60)
        send(records, sub, status)
    assert seen(records, sub) == ("failing", "http_5xx")
    at(0.5)
    assert seen(records, sub)[0] == "recovering"


def test_one_rejection_degrades_and_a_second_opens_an_incident(records, at):
    at(0)
    sub = records.subscription().id
    send(records, sub, 404)
    at(8)
    assert (seen(records, sub), alerted(records.conn)) == (("degraded", "http_4xx"), [])
    send(records, sub, 404)
    at(30)
    assert seen(records, sub) == ("failing", "http_4xx")
    assert alerted(records.conn) == [AlertKind.SUBSCRIPTION_FAILING]


@pytest.mark.slow
def test_broken_filter_affects_health_until_its_dead_letters_are_discarded(
    app, as_role, records, at
):
    at(0)
    sub = records.subscription(tenant="acme", filter="payload.coupon.code == 'X'").id
    (good,) = records.deliveries(sub)
    at(0.01)
    for id_ in (dead := records.deliveries(sub, 2)):
        settle(records.conn, records.claim(id_), Cause.REFUSE, error=ErrorClass.FILTER_FAILED)
    at(0.02)
    send(records, sub, 200, good)  # the earlier event's request ends last
    for minute in (1, 7, 60):
        at(minute)
        assert seen(records, sub) == ("failing", "filter_failed")
    assert alerted(records.conn) == [AlertKind.SUBSCRIPTION_FAILING]
    for page in (
        as_role("viewer").get("/subscriptions"),
        portal_client(app, records).get("/portal/subscriptions"),
    ):
        assert "the filter could not be evaluated" in page.text
    (notice,) = records.deliveries(sub, event_type="fencepost.endpoint.failing")
    records.conn.execute(
        "UPDATE webhook_events SET only_subscription_id = %s WHERE event_type ^@ 'fencepost.'",
        (sub,),
    )
    send(records, sub, 200, notice)  # it skips the filter
    at(61)
    assert seen(records, sub) == ("failing", "filter_failed")
    send(records, sub, 200)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET name = 'b', updated_at = fencepost_now()"
    )
    assert seen(records, sub) == ("degraded", "filter_failed")
    assert "The subscription is degraded" in as_role("admin").get("/overview").text
    for id_ in dead:
        records.discard(id_)
    assert seen(records, sub) == ("recovering", "failed")
    at(80)
    assert seen(records, sub) == ("healthy",)


def test_an_alert_names_the_endpoints_tenant(records):
    sub = records.subscription("hooks", tenant="acme").id
    with records.conn.transaction():
        (alert,) = alerts.open_and_close_alerts(
            records.conn, [ThresholdBreach(AlertKind.SUBSCRIPTION_PAUSED, sub, 0, "x")]
        )
    shown = alert_json(alert)
    assert (shown["tenant"], shown["summary"]) == ("acme", "acme/hooks is paused: x")


def test_customer_sees_the_oauth_token_servers_error(app, records):
    sub = records.subscription(tenant="acme").id
    lease = records.claim(records.deliveries(sub)[0])
    records.attempt(lease)
    said = "the token server answered 401 (invalid_client)"
    settle(
        records.conn,
        lease,
        Cause.RETRY,
        error=ErrorClass.TOKEN_UNAVAILABLE,
        message=said,
        detail={"code": FailureSubcategory.TOKEN_REFUSED},
    )
    customer, page = portal_client(app, records), f"/portal/subscriptions/{sub}"
    event = records.value("SELECT event_id FROM webhook_deliveries")
    assert said in customer.get(page).text
    assert said in customer.get(f"{page}/tests/{event}").text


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
    parts = [HealthDiagnosis(HealthStatus(each), tenant="acme") for each in endpoints]
    found = diagnose_tenants(
        [acme], [*parts, HealthDiagnosis(HealthStatus.FAILING, tenant="globex")]
    )
    assert found["acme"].health == health


@pytest.mark.slow
def test_workers_filter_key_and_proxy_errors_make_subscriptions_failing(
    records, db_url, settings, endpoint_keyring
):
    def add(name, keyring=endpoint_keyring, **columns):
        return subscribe(records.conn, keyring, url, name=name, **columns)[0]

    with socket.socket() as proxy:  # bound, but not listening
        proxy.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        subs = {
            "filter_failed": add("filtered", filter="payload.missing > 1"),
            "key_unavailable": add("sealed", Keyring.parse(Keyring.generate_key_setting())),
            "local_error": add("plain"),
        }
        publish(records.conn, "invoice.paid")
        chosen = settings(db_url, outgoing_proxy=url)
        with WorkerThread(Worker(chosen)):
            for sub in subs.values():
                eventually(lambda: sub in diagnoses.survey_subscription_health(records.conn).found)  # noqa: B023
    for code, sub in subs.items():
        assert seen(records, sub) == ("failing", code)
    failing = records.conn.execute("SELECT subscription_id FROM webhook_incidents")
    assert failing.fetchall() == [(subs["filter_failed"],)]  # sender faults open no incident


@pytest.mark.slow
@pytest.mark.parametrize("status", [410, 503])
def test_failed_test_event_does_not_affect_health(
    records, db_url, settings, keyring, endpoint_keyring, status
):
    with Receiver(status) as receiver:
        sub, _ = subscribe(records.conn, endpoint_keyring, receiver.url, max_attempts=2)
        with records.conn.transaction():
            publish_test_event(records.conn, sub, producer=Producer(keyring), actor="test")
        with WorkerThread(Worker(settings(db_url))) as running:
            eventually(lambda: records.value("SELECT dead_at FROM webhook_deliveries"))
            assert not running.worker.in_flight.slowed_down_subscriptions()
    roll(records.conn)
    assert seen(records, sub) == ("healthy",)
    assert records.value("SELECT count(*) FROM webhook_incidents") == 0
    assert read_last_failures(records.conn, [sub]) == {}


def test_health_survey_skips_idle_subscriptions_and_estimates_above_its_limit(records):
    conn = records.conn
    conn.execute(
        "INSERT INTO webhook_subscriptions"
        " (id, name, endpoint_sealed, endpoint_origin, endpoint_masked)"
        " SELECT gen_random_uuid(), n, '', '', '' FROM generate_series(1, 3000) n"
    )
    records.beat()
    for (sub,) in conn.execute("SELECT id FROM webhook_subscriptions LIMIT 100").fetchall():
        records.deliveries(sub, due="fencepost_now() - interval '1 hour'")
    conn.execute("ANALYZE")
    with conn.transaction():
        before = rows_read(conn, "webhook_subscriptions")
        survey = diagnoses.survey_subscription_health(conn, maximum=20)
        assert rows_read(conn, "webhook_subscriptions") - before < 300
    assert (len(survey.found), survey.counts_by_health_and_reason()[HealthStatus.DEGRADED]) == (
        20,
        100,
    )


def test_health_survey_lists_the_worst_subscriptions_and_counts_the_rest(records, monkeypatch):
    monkeypatch.setattr(diagnoses, "MAX_LISTED_PER_HEALTH_STATUS", 2)
    subs = [records.subscription(f"hook {count}").id for count in range(7)]
    for count, sub in enumerate(subs):
        records.dead(sub, count)
    track(records.conn)
    survey = diagnoses.survey_subscription_health(records.conn)
    assert survey.ids_worst_first() == [subs[6], subs[5], subs[1]]
    assert survey.counts_by_health_and_reason() == {"failing": 5, "degraded": 1, "http_4xx": 6}
    assert (
        survey.counts_by_health_and_reason()
        == diagnoses.survey_subscription_health(
            records.conn, maximum=None
        ).counts_by_health_and_reason()
    )
