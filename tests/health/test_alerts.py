"""Alerts open for lasting problems, but not for brief ones or for their own failed deliveries."""

import json
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import cycle
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from conftest import MakeSettings
from fencepost.deliveries.states import Cause
from fencepost.encryption.keyring import Keyring
from fencepost.health.alerts import RULE_BY_ALERT_KIND, AlertKind, ThresholdBreach
from fencepost.producer import Producer
from fencepost.store.access import identities
from fencepost.store.health import alerts
from fencepost.store.health.diagnoses import ReleasedDelivery, record_release_reasons
from fencepost.store.sending import fanout
from fencepost.store.sending.workers import HeartbeatReport, record_heartbeat
from fencepost.store.statistics import backlog, trends
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.health import update_alerts
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.factories import make_deliveries, make_subscription, pass_time, subscribe
from support.receiver import Receiver
from support.transitions import dead_letter, deliver, fail, lease, roll, settle, tracker
from support.waiting import eventually
from support.workers import WorkerThread

OURS = "fencepost.dlq.growing"
RandomFaults = Generator[None]


class Watch:
    """A database with a controlled clock, and the worker step that evaluates its alerts."""

    def __init__(self, conn: Connection[Any], url: str, keyring: Keyring) -> None:
        self.conn = conn
        self.seconds = 0.0
        self.link = ReconnectingDbConnection(url, name="test alerts")
        self.step = partial(
            update_alerts,
            self.link,
            producer=Producer(keyring),
            keep=timedelta(days=30),
            incidents=tracker(self.link),
        )
        self._keyring = keyring

    def look(self, minutes: int, faults: RandomFaults | None = None) -> list[dict[str, Any]]:
        """Evaluate once a minute, and return the payloads of the alert events published."""
        for _ in range(minutes):
            if faults is not None:
                next(faults)
            roll(self.conn)
            self.step()
            self.wait(60)
        return self.told()

    def wait(self, seconds: float) -> None:
        self.seconds += seconds
        pass_time(self.conn, self.seconds)

    def told(self) -> list[dict[str, Any]]:
        rows = fanout.read_outbox(self.conn, 100)
        told = [json.loads(self._open(row)) for row in rows]
        assert [f"fencepost.{one['kind']}" for one in told] == [row.event_type for row in rows]
        if rows:
            fanout.fan_out(self.conn, [(row, None) for row in rows], worker_id="a")
        return told

    def _open(self, row: fanout.OutboxRow) -> bytes:
        found = self.conn.execute(
            "SELECT sealed FROM webhook_payloads WHERE event_id = %s", (row.event_id,)
        ).fetchone()
        assert found is not None
        return self._keyring.unseal_payload(
            found[0],
            event_id=row.event_id,
            content_type=row.content_type,
            event_type=row.event_type,
        )


@pytest.fixture
def watch(superuser_url: str, db_url: str, keyring: Keyring) -> Iterator[Watch]:
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        found = Watch(conn, db_url, keyring)
        yield found
        found.link.close()


def report(conn: Connection[Any], *, ahead: float = 0) -> None:
    """Record a heartbeat of a worker whose clock is ``ahead`` seconds fast."""
    row = conn.execute("SELECT extract(epoch FROM clock_timestamp())::float8").fetchone()
    assert row is not None
    record_heartbeat(
        conn,
        HeartbeatReport("a-1", "a", "1", "native", 1, 0, "running", 0, None, None, row[0] + ahead),
    )


# Fault generators: each next() continues the fault for a minute, and close() repairs it.


def deaths(conn: Connection[Any], sub: UUID, event_type: str) -> RandomFaults:
    dead_letter(conn, make_deliveries(conn, sub, 120, event_type=event_type))
    try:
        while True:
            yield
    finally:
        conn.execute("UPDATE webhook_deliveries SET discarded_at = fencepost_now()")
        deliver(conn, make_deliveries(conn, sub, event_type=event_type))


def failures(conn: Connection[Any], sub: UUID, event_type: str) -> RandomFaults:
    try:
        while True:
            ids = make_deliveries(conn, sub, 40, event_type=event_type)
            fail(conn, ids, delay=0)
            fail(conn, ids, delay=0)
            fail(conn, ids, delay=9e6)
            yield
    finally:
        deliver(conn, make_deliveries(conn, sub, event_type=event_type))


def waits(conn: Connection[Any], sub: UUID, event_type: str) -> RandomFaults:
    ids = make_deliveries(conn, sub, 3, event_type=event_type)
    try:
        while True:
            yield
    finally:
        deliver(conn, ids)


def pause(conn: Connection[Any], sub: UUID, why: str | None = "it answered 410 Gone") -> None:
    conn.execute(
        "UPDATE webhook_subscriptions SET state = %s, paused_reason = %s, stop_cause = 'gone'"
        " WHERE id = %s",
        ("paused" if why else "active", why, sub),
    )


def paused(conn: Connection[Any], sub: UUID, _: str) -> RandomFaults:
    pause(conn, sub)
    try:
        while True:
            yield
    finally:
        pause(conn, sub, None)


def paused_tenant(conn: Connection[Any], _: UUID, event_type: str) -> RandomFaults:
    (id_,) = make_deliveries(conn, make_subscription(conn, tenant="acme"), event_type=event_type)
    conn.execute("UPDATE webhook_tenants SET paused_reason = 'unpaid', paused_at = fencepost_now()")
    try:
        while True:
            yield
    finally:
        conn.execute("UPDATE webhook_tenants SET paused_reason = NULL")
        deliver(conn, [id_])


def keyless(conn: Connection[Any], sub: UUID, event_type: str) -> RandomFaults:
    (id_,) = make_deliveries(conn, sub, event_type=event_type)
    try:
        while True:
            settle(conn, lease(conn, [id_])[0], Cause.RELEASE, delay=timedelta(seconds=30))
            record_release_reasons(conn, [ReleasedDelivery(id_, "key_unavailable", "no key k1")])
            yield
    finally:
        deliver(conn, [id_])


def wrong_clock(conn: Connection[Any], _: UUID, __: str) -> RandomFaults:
    try:
        while True:
            report(conn, ahead=-61)
            yield
    finally:
        report(conn)


def failing_job(conn: Connection[Any], _: UUID, __: str) -> RandomFaults:
    try:
        while True:
            report(conn)
            conn.execute("""UPDATE webhook_workers SET failing_jobs = '{"retention": "denied"}'""")
            yield
    finally:
        report(conn)


def forgotten_session(url: str) -> RandomFaults:
    with psycopg.connect(url) as conn:
        conn.execute("SELECT 1")
        while True:
            yield


def troubled_source(conn, columns, *, with_refusal=False):
    conn.execute(
        "INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds,"
        " worker_id, lease_expires_at, read_at, backlog)"
        " VALUES (gen_random_uuid(), 'billing', '', 'db', 'public', 0, 'w', 'infinity', now(), 0)"
    )
    conn.execute(f"UPDATE webhook_sources SET {columns}")
    conn.execute(
        "INSERT INTO webhook_source_refusals (id, source_id, state, code, reason, published_at)"
        " SELECT id, id, 'refused', 'invalid', 'no', now() FROM webhook_sources WHERE %s",
        (with_refusal,),
    )
    try:
        while True:
            yield
    finally:
        conn.execute("DELETE FROM webhook_sources")


def forgotten_hold(conn, *_):
    conn.execute(
        "INSERT INTO webhook_sending_holds (event_types, reason, started_by)"
        " VALUES ('{*}', 'a bad deploy', 'dana')"
    )
    try:
        while True:
            yield
    finally:
        conn.execute("UPDATE webhook_sending_holds SET released_at = fencepost_now()")


def expiring_token(conn, *_):
    with conn.transaction():
        identities.create_token(conn, "shop", role="operator", life=None, actor="test")
    conn.execute(
        "UPDATE webhook_api_tokens SET created_at = fencepost_now() - interval '89 days',"
        " expires_at = fencepost_now() + interval '1 day', last_used_at = fencepost_now()"
    )
    try:
        while True:
            yield
    finally:
        conn.execute("UPDATE webhook_api_tokens SET revoked_at = fencepost_now()")


TROUBLES: dict[AlertKind, Callable[[Connection[Any], UUID, str], RandomFaults]] = {
    AlertKind.DLQ_GROWING: deaths,
    AlertKind.RETRIES_HIGH: failures,
    AlertKind.SUBSCRIPTION_FAILING: failures,
    AlertKind.QUEUE_OLD: waits,
    AlertKind.SUBSCRIPTION_PAUSED: paused,
    AlertKind.TENANT_PAUSED: paused_tenant,
    AlertKind.SENDING_ON_HOLD: forgotten_hold,
    AlertKind.DELIVERIES_BLOCKED: keyless,
    AlertKind.CLOCK_WRONG: wrong_clock,
    AlertKind.JOB_FAILING: failing_job,
    AlertKind.TOKEN_EXPIRING: expiring_token,
    AlertKind.SOURCE_FAILING: lambda conn, *_: troubled_source(conn, "problem = 'it is down'"),
    AlertKind.SOURCE_BEHIND: lambda conn, *_: troubled_source(conn, "lag_seconds = 61"),
    AlertKind.SOURCE_REFUSED: lambda conn, *_: troubled_source(
        conn, "backlog = 0", with_refusal=True
    ),
}


def test_the_retries_of_a_replay_that_mostly_arrives_are_not_high(watch):
    fail_thrice = failures(watch.conn, make_subscription(watch.conn), "a.b")
    next(fail_thrice)
    roll(watch.conn)
    assert "retries.high" in breached(watch.conn)
    watch.conn.execute("UPDATE webhook_rollups SET delivered = 2100")  # a replay's are not "ended"
    assert "retries.high" not in breached(watch.conn)
    fail_thrice.close()


def test_integer_and_float_breaches_can_be_stored_in_one_batch(watch):
    wrong = [
        ThresholdBreach(kind, None, value)
        for kind, value in zip(RULE_BY_ALERT_KIND, cycle([1, 0.5]))
    ]
    with watch.conn.transaction():
        opened = alerts.open_and_close_alerts(watch.conn, wrong)
    assert AlertKind.SOURCE_REFUSED in {alert.kind for alert in opened}


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    sorted(RULE_BY_ALERT_KIND.keys() - {AlertKind.WORKERS_GONE, AlertKind.SUBSCRIPTION_OFF}),
)
def test_lasting_problem_opens_one_alert_that_closes_on_recovery(
    watch: Watch, db_url: str, kind: AlertKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    def of_kind(told: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        return [one for one in told if one["kind"] == kind]

    sub = make_subscription(watch.conn)
    if kind is AlertKind.TRANSACTION_OLD:  # real time, so lower the threshold instead of waiting
        monkeypatch.setattr(
            alerts,
            "RULE_BY_ALERT_KIND",
            {**RULE_BY_ALERT_KIND, kind: replace(RULE_BY_ALERT_KIND[kind], least=1e-6)},
        )
        faults = forgotten_session(db_url)
    else:
        faults = TROUBLES[kind](watch.conn, sub, "invoice.paid")
    if kind in (AlertKind.TENANT_PAUSED, AlertKind.SENDING_ON_HOLD):
        assert of_kind(watch.look(1, faults)) == []
        watch.wait(RULE_BY_ALERT_KIND[kind].least - 60)
    minutes = RULE_BY_ALERT_KIND[kind].opens_after // timedelta(minutes=1)
    assert of_kind(watch.look(minutes, faults)) == []
    (opened,) = of_kind(watch.look(2, faults))
    assert (opened["state"], opened["closed_at"]) == ("open", None)
    is_about_one = kind in (AlertKind.SUBSCRIPTION_FAILING, AlertKind.SUBSCRIPTION_PAUSED)
    assert opened["subscription_id"] == (str(sub) if is_about_one else None)
    assert of_kind(watch.look(6, faults)) == []
    assert kind in {one.kind for one in alerts.read_open_alerts(watch.conn)}
    faults.close()
    (closed,) = of_kind(watch.look(17))
    assert closed["state"] == "closed"
    assert closed["summary"].startswith("Resolved after ")
    assert [closed[name] for name in ("id", "since", "opened_at")] == [
        opened[name] for name in ("id", "since", "opened_at")
    ]
    assert alerts.read_open_alerts(watch.conn) == []


@pytest.mark.slow
def test_brief_problem_opens_no_alert(watch: Watch) -> None:
    sub = make_subscription(watch.conn)
    for _ in range(3):
        faults = waits(watch.conn, sub, "invoice.paid")
        assert watch.look(5, faults) == []
        faults.close()
        assert watch.look(1) == []
    next(failures(watch.conn, sub, "invoice.paid"))  # many failures, all at one moment
    assert watch.look(15) == []


@pytest.mark.slow
def test_problem_that_returns_quickly_continues_the_open_alert(watch: Watch) -> None:
    sub = make_subscription(watch.conn)
    faults = waits(watch.conn, sub, "invoice.paid")
    assert [one["state"] for one in watch.look(8, faults)] == ["open"]
    faults.close()
    assert watch.look(3) == []
    assert watch.look(10, waits(watch.conn, sub, "invoice.paid")) == []
    assert len(alerts.read_open_alerts(watch.conn)) == 1


@pytest.mark.slow
def test_failed_deliveries_of_alert_events_open_no_alert(watch: Watch) -> None:
    """The endpoint that subscribes to alerts fails in each way that would otherwise alert."""
    wants = {"event_types": ["fencepost.*"], "event_type_patterns": ["fencepost.%"]}
    for begin in (deaths, failures, waits, paused):
        faults = begin(watch.conn, make_subscription(watch.conn, **wants), OURS)
        assert watch.look(15, faults) == []
        faults.close()


def test_alert_events_go_only_to_explicit_fencepost_patterns(watch: Watch) -> None:
    wishes = ("%", "invoice.%", "fencepost%", "fencepost.%", "fencepost.subscription.%", OURS)
    for pattern in wishes:
        make_subscription(watch.conn, name=pattern, event_type_patterns=[pattern])
    gone = make_subscription(watch.conn, name="gone", event_type_patterns=["order.%"])
    pause(watch.conn, gone)
    (told,) = watch.look(1)
    assert told["summary"] == "gone is paused: it answered 410 Gone"
    rows = watch.conn.execute(
        "SELECT s.name, d.event_type FROM webhook_deliveries d"
        " JOIN webhook_subscriptions s ON s.id = d.subscription_id ORDER BY 1"
    ).fetchall()
    assert rows == [
        ("fencepost.%", "fencepost.subscription.paused"),
        ("fencepost.subscription.%", "fencepost.subscription.paused"),
    ]


def test_concurrent_workers_publish_each_alert_once(
    watch: Watch, db_url: str, keyring: Keyring
) -> None:
    links = [ReconnectingDbConnection(db_url, name="another") for _ in range(4)]
    steps = [
        partial(
            update_alerts,
            link,
            producer=Producer(keyring),
            keep=timedelta(1),
            incidents=tracker(link),
        )
        for link in links
    ]
    for n in range(5):
        pause(watch.conn, make_subscription(watch.conn, name=f"s{n}"))
    with ThreadPoolExecutor(len(steps)) as pool:
        pauses = list(pool.map(lambda step: step(), steps))
    assert pauses == [USUAL_PAUSE] * 4
    assert len(watch.told()) == 5
    for link in links:
        link.close()


def test_next_worker_reports_how_long_no_worker_was_running(watch: Watch) -> None:
    assert watch.look(1) == []  # no alert before the first worker has run
    report(watch.conn)
    watch.wait(600)
    report(watch.conn)  # a heartbeat counts, even without an evaluation
    assert watch.look(1) == []
    watch.wait(1200)
    (told,) = watch.look(1)
    assert (told["kind"], told["state"]) == ("workers.gone", "closed")
    assert told["value"] == pytest.approx(1260, abs=30)
    assert "21 m" in told["summary"]
    assert watch.look(5) == []


@pytest.mark.slow
def test_worker_delivers_an_alert_event(
    watch: Watch, db_url: str, settings: MakeSettings, endpoint_keyring: Keyring
) -> None:
    wants = {"event_types": ["fencepost.*"], "event_type_patterns": ["fencepost.%"]}
    pause(watch.conn, make_subscription(watch.conn, name="gone"))
    with Receiver() as receiver:
        subscribe(watch.conn, endpoint_keyring, receiver.url, **wants)
        with WorkerThread(Worker(settings(db_url))):
            (request,) = eventually(lambda: receiver.requests)
    assert request.header("Fencepost-Event-Type") == "fencepost.subscription.paused"
    assert json.loads(request.body)["state"] == "open"


@pytest.mark.slow
def test_c52_pause_after_a_410_sends_one_alert_event(
    watch: Watch,
    db_url: str,
    settings: MakeSettings,
    endpoint_keyring: Keyring,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(alerts, "EVALUATION_INTERVAL", timedelta(milliseconds=50))
    wants = {"event_types": ["fencepost.*"], "event_type_patterns": ["fencepost.%"]}
    with Receiver() as pager, Receiver(410) as gone:
        subscribe(watch.conn, endpoint_keyring, pager.url, **wants)
        sub, _ = subscribe(watch.conn, endpoint_keyring, gone.url, name="shop")
        for _ in range(20):
            watch.conn.execute("SELECT webhook_publish('order.paid', '{}')")
        with WorkerThread(Worker(settings(db_url))):
            (request,) = pager.wait_for(1)
            looks = "SELECT at FROM webhook_alerts_evaluated"
            seen = watch.conn.execute(looks).fetchone()
            eventually(lambda: watch.conn.execute(looks).fetchone() != seen)
    told = json.loads(request.body)
    assert (told["state"], told["subscription_id"]) == ("open", str(sub))
    assert told["summary"] == "shop is paused: the endpoint answered 410 Gone"
    assert len(pager.requests) == 1


def fail_locally(conn, subs):
    """Note that a request of each subscription could not leave its worker."""
    ids = [make_deliveries(conn, sub)[0] for sub in subs]
    record_release_reasons(conn, [ReleasedDelivery(id_, "local_error", "no proxy") for id_ in ids])


def breached(conn):
    roll(conn)
    return {each.kind for each in alerts.read_threshold_breaches(conn)}


def test_local_error_suppresses_queue_alert_only_for_its_subscription(watch):
    blocked = make_subscription(watch.conn)
    make_deliveries(watch.conn, blocked)
    watch.wait(120)
    fail_locally(watch.conn, [blocked])
    assert breached(watch.conn) == {"deliveries.blocked"}
    make_deliveries(watch.conn, make_subscription(watch.conn))
    watch.wait(120)
    fail_locally(watch.conn, [blocked])
    assert breached(watch.conn) == {"deliveries.blocked", "queue.old"}


@pytest.mark.parametrize("limit", ["rate_limit_per_second", "max_in_flight"])
def test_waiting_for_a_customers_own_limit_raises_no_alert(watch, limit):
    def let_wait(operators):
        columns = {limit: operators, f"customer_{limit}": 2}
        make_deliveries(watch.conn, make_subscription(watch.conn, tenant="acme", **columns))
        watch.wait(120)

    let_wait(None)
    let_wait(3)
    assert breached(watch.conn) == set()
    assert backlog.count_or_estimate_backlog(watch.conn).oldest_late_at is None
    assert not trends.list_overdue_deliveries(watch.conn, is_live=True, limit=5)
    let_wait(1)
    assert breached(watch.conn) == {"queue.old"}
    assert backlog.count_or_estimate_backlog(watch.conn).oldest_late_at is not None


def test_wide_outage_suppresses_other_alerts_only_while_nothing_is_sent(watch):
    late, retried, *blocked = (make_subscription(watch.conn) for _ in range(7))
    next(failures(watch.conn, retried, "a.b"))
    make_deliveries(watch.conn, late, due="fencepost_now() - interval '2 minutes'")
    fail_locally(watch.conn, blocked)
    assert breached(watch.conn) == {"deliveries.blocked", "queue.old", "retries.high"}
    watch.wait(150)
    fail_locally(watch.conn, blocked)
    assert breached(watch.conn) == {"deliveries.blocked"}


def test_local_outage_does_not_resolve_an_open_queue_alert(watch):
    subs = [make_subscription(watch.conn) for _ in range(5)]
    make_deliveries(watch.conn, subs[0])
    watch.look(7)
    fail_locally(watch.conn, subs)
    assert "queue.old" in breached(watch.conn)


def test_many_failing_subscriptions_alert_in_batches_without_diagnoses(watch, monkeypatch):
    monkeypatch.setattr(alerts, "MAX_NEW_FAILING_ALERTS", 2)
    monkeypatch.delattr("fencepost.health.diagnosis.diagnose_subscription")
    for _ in range(3):
        fail(watch.conn, make_deliveries(watch.conn, make_subscription(watch.conn), 10), delay=60)
    watch.wait(601)
    for count in (2, 1, 0):
        assert [each["kind"] for each in watch.look(1)] == ["subscription.failing"] * count


def test_alert_of_a_past_problem_closes_at_the_instant_that_it_opens(superuser):
    """Or its summary would begin with "Resolved after" whenever the real clock ticks in between."""
    for _ in range(20):
        superuser.execute("UPDATE webhook_alerts_evaluated SET at = now() - interval '3 minutes'")
        (alert,) = alerts.open_and_close_alerts(superuser, [])
        assert alert.summary.startswith("No worker ran for")


def test_a_token_in_use_is_announced_before_it_expires_until_it_is_revoked(watch):
    def use(days_later):
        watch.wait(days_later * 86400)
        watch.conn.execute(
            "UPDATE webhook_api_tokens SET last_used_at = fencepost_now() WHERE name <> 'idle'"
        )
        told = [each for each in watch.look(1) if each["kind"] == "token.expiring"]
        return [(each["state"], each["summary"].partition(" at ")[0]) for each in told]

    for name, days in (("shop", 90), ("idle", 90), ("brief", 7), ("lasting", None)):
        life = days and timedelta(days=days)
        with watch.conn.transaction():
            identities.create_token(watch.conn, name, role="operator", life=life, actor="test")
    assert use(6) == use(53) == []
    assert use(2) == [("open", "The API token shop is in use, and expires")]
    assert use(30) == []
    (alert,) = alerts.read_open_alerts(watch.conn)
    assert "expired at" in alert.summary
    assert alert.subscription_id is None
    watch.conn.execute("UPDATE webhook_api_tokens SET revoked_at = now() WHERE name = 'shop'")
    assert [state for state, _ in use(0)] == ["closed"]
