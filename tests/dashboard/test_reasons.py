"""Every reason for a waiting or failed delivery shows in health, metrics, doctor and alerts."""

import ast
import math
import re
import time
from contextlib import closing
from datetime import timedelta
from functools import partial
from importlib import import_module
from types import SimpleNamespace

import psycopg
import pytest
from prometheus_client.parser import text_string_to_metric_families

from fencepost.deliveries.reasons import (
    REASON_BY_CODE,
    EffectOnDelivery,
    ResponsibleParty,
    WhereDetected,
)
from fencepost.deliveries.states import Cause, State
from fencepost.health.alerts import AlertKind
from fencepost.models import ErrorClass
from fencepost.operations.checks.sending import check_delivery_health
from fencepost.producer import Producer
from fencepost.store.configuration import subscriptions, tenants
from fencepost.store.health import alerts
from fencepost.store.health.notices import claim_due_notices
from fencepost.store.sending import refused_rows
from fencepost.store.sending.deferrals import defer_on_hold
from fencepost.store.sending.leases import FreeWorkerCapacity, claim_due_deliveries
from fencepost.store.sending.settlements import LeaseOutcome
from fencepost.worker.jobs.health import update_alerts
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending import prepare
from fencepost.worker.sending.in_flight import LeaseRegistry
from fencepost.worker.sending.settle import OutcomeWriter
from fencepost.worker.sending.throughput import RequestRateTracker
from support import ROOT
from support.commands import Commands
from support.dashboard import assert_nothing_internal, portal_client
from support.factories import stop_time
from support.transitions import LEASE, WORKER, attempt_claimed, roll, tracker

MINUTE = timedelta(minutes=1)


def reasons_in_the_worker():
    """Yield the second argument of each ``release``, and the reason of each local failure."""
    for path in (ROOT / "worker").rglob("*.py"):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
            named = {each.arg: each.value for each in call.keywords}
            if getattr(call.func, "id", None) == "settlement_for_release":
                given = named.get("reason") or call.args[1]
            elif "is_ours" in named and isinstance(named.get("reason"), ast.Constant):
                given = named["reason"]
            else:
                continue
            if isinstance(given, ast.Constant):
                yield given.value
            else:
                module = ".".join(path.relative_to(ROOT).with_suffix("").parts)
                yield getattr(import_module(f"fencepost.{module}"), given.id)


def test_every_reason_that_the_worker_reports_is_defined():
    released = set(reasons_in_the_worker())
    assert {"key_unavailable", "locked", "local_error", "stalled"} <= released
    assert {*released, *prepare.RETRY_DELAY_BY_RELEASE_REASON, *ErrorClass} <= REASON_BY_CODE.keys()
    silent = {code for code, each in REASON_BY_CODE.items() if each.alert not in set(AlertKind)}
    assert silent == {"payload_erased", "subscription_removed"}


def test_crash_suspect_is_the_only_sender_fault_that_uses_attempts():
    spending = {
        code
        for code, each in REASON_BY_CODE.items()
        if each.whose is ResponsibleParty.SENDER and each.end is EffectOnDelivery.SCHEDULE
    }
    assert spending == {"crash_suspect"}


# Each reason gets a tenant with one subscription, and lasts for twelve minutes.


def slow_down(records, sub):
    records.deliveries(sub.id)
    records.conn.execute(
        "INSERT INTO webhook_slowdowns (subscription_id, worker_id, since, share, error)"
        " VALUES (%s, 'worker-a', fencepost_now(), 1, 'timeout')",
        (sub.id,),
    )


def set_aside(records, sub):
    (id_,) = records.deliveries(sub.id, due="fencepost_now() + interval '1 day'")
    refused_rows.record_database_refusals(
        records.conn, "claim", {id_: psycopg.DataError("a trigger says no")}
    )


def pause_tenant(records, sub):
    records.deliveries(sub.id)
    tenants.pause_tenant(records.conn, sub.tenant, reason=None, actor="test")


def hold(records, sub):
    records.deliveries(sub.id, event_type="held.type")
    records.conn.execute(
        "INSERT INTO webhook_sending_holds (event_types, reason, started_by, started_at)"
        " VALUES ('{held.*}', 'a trigger says no', 'test', fencepost_now() - interval '1 day')"
    )
    defer_on_hold(records.conn, [sub.id])


def wait(records, sub):
    records.deliveries(sub.id)


WAITS = {
    "busy": wait,
    "order": wait,
    "limited": wait,
    "slowed": slow_down,
    "set_aside": set_aside,
    "crash_suspect": lambda records, sub: records.deliveries(sub.id, lane=2),
    "fan_out": lambda records, sub: records.value(
        "SELECT webhook_publish('invoice.paid', '{}', tenant => %s)", sub.tenant
    ),
    "paused": lambda records, sub: subscriptions.pause_subscription(
        records.conn, sub.id, reason=None, actor="test"
    ),
    "tenant_paused": pause_tenant,
    "on_hold": hold,
}
TERMS = {
    "order": {"ordered": True},
    "limited": {"max_in_flight": 1},
    "filter_failed": {"filter": "payload.a > 1"},
    "transform_failed": {"transform": "payload.a"},
}
OF_ALL_WORKERS = {"kms_away": "trouble = 'AWS KMS is away'", "no_worker": "state = 'stopped'"}
NO_TROUBLE = {"subscription_removed", "off"}  # removed has no health; off is in test_off.py
CODES = [code for code in REASON_BY_CODE if code not in NO_TROUBLE]


def ending(reason, lease):
    if reason.source is WhereDetected.RELEASE:
        return LeaseOutcome(lease, State.LEASED, Cause.RELEASE, 1.1 * MINUTE, reason=reason.code)
    error = None if reason.code == "failed" else ErrorClass(reason.code)  # which leaves no trace
    if reason.end in {EffectOnDelivery.DLQ, EffectOnDelivery.BY_STATUS}:
        return LeaseOutcome(lease, State.LEASED, Cause.REFUSE, error=error, reason=error)
    status = 503 if error is ErrorClass.HTTP_5XX else None
    return LeaseOutcome(lease, State.ATTEMPTED, Cause.RETRY, timedelta(days=1), status, error=error)


def fail_once(records, settle, in_flight, subs):
    """Let new deliveries of each subscription end for its reason, through a worker's step."""
    many = {"failed": 10, "payload_erased": 20}
    reasons = {
        id_: REASON_BY_CODE[code]
        for code, sub in subs.items()
        for id_ in records.deliveries(sub.id, many.get(code, 1))
    }
    with psycopg.connect(records.url) as blocker:  # claims skip locked rows
        blocker.execute(
            "SELECT FROM webhook_deliveries WHERE id <> ALL (%s) FOR UPDATE", ([*reasons],)
        )
        room = FreeWorkerCapacity(slots=1000, share=1000)
        claims = claim_due_deliveries(
            records.conn, worker_id=WORKER, lease=LEASE, room=room, visits=200
        )
    taken = in_flight.register_claim_and_limit_hits(claims, until=math.inf)
    assert len(taken) == len(reasons)
    endings = [ending(reasons[one.lease.delivery_id], one.lease) for one in taken]
    sent = [one for one, end in zip(taken, endings, strict=True) if end.state is State.ATTEMPTED]
    attempt_claimed(records.conn, *sent)
    for each in endings:
        settle.queue_outcome(each)
    settle()


def look(app, records, fencepost, subs):
    """Return what the operator and each customer see."""
    client = app.test_client()

    def get(path, token):
        answer = client.get(path, headers={"Authorization": f"Bearer {token}"})
        assert answer.status_code == 200, answer.text
        return answer

    token = records.token()
    listed = {
        one["name"]: one for one in get("/api/v1/subscriptions?limit=100", token).json["data"]
    }
    owners = {one["tenant"]: one for one in get("/api/v1/tenants?limit=100", token).json["data"]}
    families = text_string_to_metric_families(get("/metrics", token).text)
    samples = [sample for family in families for sample in family.samples]
    viewer = app.test_client()
    viewer.set_cookie(
        "fencepost_session", records.user(f"viewer {len(subs)} {[*subs][-1]}", "viewer")
    )
    table, commanded = (
        viewer.get("/subscriptions").text,
        fencepost.run("subscription", "list").stdout,
    )
    findings = list(check_delivery_health(records.conn))
    return {
        code: SimpleNamespace(
            id=sub.id,
            api=listed[sub.name],
            tenant=owners[sub.tenant],
            bound=get(f"/api/v1/subscriptions/{sub.id}", records.token(tenant=sub.tenant)).json,
            portal=portal_client(app, records, sub.tenant)
            .get(f"/portal/subscriptions/{sub.id}")
            .text,
            row=table.split(f'<tr id="row-{sub.id}"')[1].split("</td>")[0],
            line=next(line for line in commanded.splitlines() if str(sub.id) in line),
            affected=sum(one.value for one in samples if one.labels.get("reason") == code),
            findings=[one for one in findings if REASON_BY_CODE[code].detail in one.message],
        )
        for code, sub in subs.items()
    }


def watch(app, records, db_url, environ, keyring):
    start = records.value("SELECT fencepost_now()")
    subs = {
        code: records.subscription(f"hook {n}", tenant=f"t{n}", **TERMS.get(code, {}))
        for n, code in enumerate(CODES)
        if code not in OF_ALL_WORKERS
    }
    records.beat()
    for code in (
        code
        for code in subs
        if REASON_BY_CODE[code].source in {WhereDetected.QUEUE, WhereDetected.PAUSE}
    ):
        with records.conn.transaction():
            WAITS[code](records, subs[code])
    failing = {code: sub for code, sub in subs.items() if code not in WAITS}
    clock = iter(range(0, 10**6, 100)).__next__
    in_flight = LeaseRegistry(concurrency=1000, share=1000, backlog=1000, clock=time.monotonic)
    with closing(ReconnectingDbConnection(db_url, name="test reasons")) as link:
        settle = OutcomeWriter(
            link, worker_id=WORKER, in_flight=in_flight,
            throughput=RequestRateTracker(time.monotonic),
            on_taken=int, on_settled=int, settle_and_lease=None, clock=clock,
        )  # fmt: skip
        evaluate = partial(
            update_alerts,
            link,
            producer=Producer(keyring),
            keep=timedelta(days=1),
            incidents=tracker(link),
        )
        for minute in range(60, 73):
            stop_time(records.conn, start + minute * MINUTE)
            records.beat()
            fail_once(records, settle, in_flight, failing)
            roll(records.conn)
            evaluate()
    opened, notices = alerts.read_open_alerts(records.conn), claim_due_notices(records.conn)
    fencepost = Commands(environ, db_url)
    seen = look(app, records, fencepost, subs)
    for code, change in OF_ALL_WORKERS.items():
        records.conn.execute(f"UPDATE webhook_workers SET {change}")
        seen |= look(app, records, fencepost, {code: subs["busy"]})
    for one in seen.values():
        one.alerts = [each for each in opened if each.subscription_id in {None, one.id}]
        one.notices = [each for each in notices if each.subscription_id == one.id]
    return seen


_SEEN = {}


@pytest.fixture(params=CODES)
def case(request):
    """A reason, and what was seen of it. The first test sets up all of them in its database."""
    if not _SEEN:
        _SEEN["tried"] = True  # so that a failure is not repeated for every case
        needs = ("app", "records", "db_url", "environ", "keyring")
        _SEEN.update(watch(*map(request.getfixturevalue, needs)))
    return REASON_BY_CODE[request.param], _SEEN[request.param]


def codes(thing):
    return [each["code"] for each in thing["problems"]]


def test_reason_shows_in_the_health_of_the_subscription_and_its_tenant(case):
    reason, seen = case
    word = "failing" if reason.stops else "degraded"
    word = "paused" if reason.source is WhereDetected.PAUSE and reason.stops else word
    for thing in (seen.api, seen.tenant):
        assert (thing["health"], codes(thing)[0]) == (word, reason.code)
    assert seen.bound["health"] == word
    words = "healthy|degraded|failing|recovering|paused|active|slowed down"
    heading = seen.portal.split('data-testid="subscription-state"')[1].split("</div>")[0]
    for text in (seen.row, heading, seen.line):
        assert re.findall(words, re.sub(r"<[^>]*>", " ", text).lower()) == [word]


def test_reason_shows_in_metrics_and_doctor(case):
    reason, seen = case
    assert seen.affected >= 1
    (finding,) = seen.findings
    is_ours = reason.whose is ResponsibleParty.SENDER and reason.stops
    assert finding.level == ("problem" if is_ours else "warning")
    assert finding.fix.partition("; if the URL is right")[0] == reason.advice
    may_be_ours = reason.code in {"invalid_url", "address_forbidden"}
    assert ("FENCEPOST_ALLOW_NETWORKS" in finding.fix) == may_be_ours


def test_lasting_reason_opens_an_alert(case):
    reason, seen = case
    if reason.alert == AlertKind.WORKERS_GONE:  # only a running worker can open an alert
        rules = (ROOT / "deploy/prometheus/fencepost.rules.yml").read_text(encoding="utf-8")
        assert "FencepostNoWorker" in rules
        return
    summaries = [each.summary for each in seen.alerts if each.kind == reason.alert]
    assert bool(summaries) == bool(reason.alert)
    if reason.alert in {AlertKind.DELIVERIES_BLOCKED, AlertKind.SUBSCRIPTION_FAILING}:
        assert any(reason.detail in each for each in summaries)


def test_customer_sees_receiver_faults_and_no_details_of_sender_faults(case):
    reason, seen = case
    is_theirs = reason.whose is ResponsibleParty.RECEIVER and reason.source is WhereDetected.FAILURE
    assert len(seen.notices) == (is_theirs or reason.code == "paused")
    is_masked = reason.whose is ResponsibleParty.SENDER and reason.code != "on_hold"
    code = "sender" if is_masked else reason.code
    assert codes(seen.bound)[0] == code
    assert re.search(r'<p class="note ', seen.portal)
    assert_nothing_internal(seen.portal, "a trigger says no", "KMS", "ALLOW_NETWORKS")
    if reason.whose is ResponsibleParty.SENDER:
        assert f'data-testid="problem-{code}"' in seen.portal
