"""``/statusz`` fails when events wait for a reason of ours, and for no other."""

from datetime import timedelta

import pytest

from fencepost.dashboard.runtime import RecentResult
from fencepost.deliveries.states import Cause
from fencepost.models import ErrorClass
from fencepost.operations.checks.sending import check_outbound_connectivity
from fencepost.store.health.diagnoses import ReleasedDelivery, record_release_reasons
from fencepost.store.health.status import DatabaseStatus
from support.factories import publish, stop_time
from support.transitions import make_failing, settle, track

HOLD = (
    "INSERT INTO webhook_sending_holds (event_types, reason, started_by) VALUES ('{*}', 'x', 'y')"
)
SOURCE = """
    INSERT INTO webhook_sources (id, name, url_sealed, address, outbox_schema, keep_seconds,
                                 problem, paused_at)
    VALUES (gen_random_uuid(), 'shop', '', 'db', 'public', 0, %s, %s)"""
ROUTE = """INSERT INTO webhook_routes (name, failing_since, failed_at)
           VALUES ('proxy', fencepost_now(), fencepost_now())"""


class Checker:
    """An uptime checker, and the clocks of the database and of the dashboard's cache."""

    def __init__(self, app, records, clock):
        self.records = records
        self._client = app.test_client()
        self._clock = clock
        self._now = records.value("SELECT fencepost_now()")
        object.__setattr__(app.extensions["fencepost"], "stoppage", RecentResult(10, clock))
        self.after(0)

    def after(self, seconds, *, worker="worker-a"):
        """Let time pass, and return the code of the failure, or ``ok``."""
        self._clock.now += seconds
        self._now += timedelta(seconds=seconds)
        stop_time(self.records.conn, self._now)
        if worker:
            self.records.beat(worker)
            track(self.records.conn)
        answer = self._client.get("/statusz", headers={"Host": "192.0.2.10"})
        code = answer.json.get("code", "ok")
        body = {"status": "ok"} if code == "ok" else {"status": "stopped", "code": code}
        assert (answer.status_code, answer.json) == (200 if code == "ok" else 503, body)
        return code


@pytest.fixture
def checker(app, records, clock):
    return Checker(app, records, clock)


def test_it_fails_within_two_minutes_of_the_last_worker_but_not_in_a_deploy(checker, records):
    (id_,) = records.deliveries(
        records.subscription().id, due="fencepost_now() - interval '1 hour'"
    )
    records.conn.execute("UPDATE webhook_workers SET state = 'stopped', attempts_per_minute = 9")
    assert checker.after(89, worker=None) == "ok"
    assert checker.after(9, worker=None) == "ok", "the answer is cached"
    assert checker.after(1, worker=None) == "no_worker"
    records.claim(id_, "worker-b")
    assert checker.after(10, worker="worker-b") == "ok"


def test_a_worker_that_cannot_send_does_not_count(checker, records):
    records.conn.execute("UPDATE webhook_workers SET trouble = 'the database is a copy'")
    assert checker.after(10) == "no_worker"


def test_a_hold_counts_once_it_is_forgotten(checker, records):
    records.conn.execute(HOLD)
    assert [checker.after(3590), checker.after(10)] == ["ok", "hold"]


def test_our_outage_counts(checker, records):
    records.conn.execute(ROUTE)
    assert checker.after(10) == "outage"


def leave_unanswered(records, tenant, host, *, after_status=None, cause=Cause.RETRY):
    subscription = records.subscription(host, tenant=tenant, url=f"https://{host}.example.test")
    if after_status:
        records.send(*records.deliveries(subscription.id), after_status)
    lease = records.claim(*records.deliveries(subscription.id))
    records.attempt(lease)
    delay = timedelta(hours=1) if cause is Cause.RETRY else None
    settle(records.conn, lease, cause, error=ErrorClass.CONNECT, delay=delay)
    track(records.conn)


def test_two_silent_customers_count_until_another_answers(checker, records):
    leave_unanswered(records, "acme", "one")
    leave_unanswered(records, "acme", "two")
    leave_unanswered(records, "gone", "gone", cause=Cause.EXHAUST)
    assert checker.after(600) == "ok", "only one customer's events wait"
    leave_unanswered(records, "globex", "three")
    assert [checker.after(50), checker.after(10)] == ["ok", "outage"]
    (finding,) = check_outbound_connectivity(DatabaseStatus(records.conn))
    assert (finding.level, "Several customers" in finding.message) == ("problem", True)

    records.send(*records.deliveries(records.subscription(tenant="initech").id), 200)
    track(records.conn)
    assert [checker.after(10), checker.after(600)] == ["ok", "ok"]
    leave_unanswered(records, "umbrella", "four")
    assert checker.after(600) == "ok", "the others failed while our network worked"


def test_a_silent_customer_counts_after_a_refusal_but_not_while_paused(checker, records):
    leave_unanswered(records, "acme", "one", after_status=404)
    leave_unanswered(records, "globex", "two")
    assert checker.after(60) == "outage"
    records.conn.execute(
        "UPDATE webhook_tenants SET paused_reason = 'unpaid', paused_at = now() WHERE id = 'acme'"
    )
    assert checker.after(10) == "ok"


def test_our_proxy_counts_with_a_single_customer(checker, records):
    (id_,) = records.deliveries(records.subscription(tenant="acme").id)
    release = ReleasedDelivery(id_, "local_error", "the proxy cannot be reached")
    codes = []
    for _ in range(3):
        records.conn.execute(
            "UPDATE webhook_deliveries SET next_attempt_at = fencepost_now() + interval '30 s'"
        )
        record_release_reasons(records.conn, [release])
        codes.append(checker.after(30))
    assert codes == ["ok", "ok", "blocked"]


def test_a_source_counts_unless_somebody_paused_it(checker, records):
    records.conn.execute(SOURCE, (None, "now"))
    assert checker.after(7200) == "ok"
    records.conn.execute("DELETE FROM webhook_sources")
    records.conn.execute(SOURCE, ("password authentication failed", None))
    assert [checker.after(80), checker.after(10)] == ["ok", "source"]


@pytest.mark.parametrize(("code", "answer"), [("key_missing", "source"), ("invalid", "ok")])
def test_a_refused_row_counts_only_if_we_lack_its_key(checker, records, code, answer):
    records.conn.execute(SOURCE, (None, None))
    records.conn.execute(
        "UPDATE webhook_sources SET worker_id = 'worker-a', backlog = 0,"
        " read_at = now() + interval '2 h', lease_expires_at = now() + interval '2 h'"
    )
    records.conn.execute(
        "INSERT INTO webhook_source_refusals (id, source_id, state, code, reason, published_at)"
        " SELECT gen_random_uuid(), id, 'refused', %s, '', now() FROM webhook_sources",
        (code,),
    )
    assert [checker.after(80), checker.after(10), checker.after(3600)] == ["ok", answer, "ok"]


def test_a_fan_out_that_is_ten_minutes_behind_counts(checker, records):
    publish(records.conn, "a.b")
    assert [checker.after(590), checker.after(20)] == ["ok", "stuck"]


def test_late_deliveries_count_only_while_workers_send_nothing(checker, records):
    first, _ = records.deliveries(records.subscription().id, 2)
    assert checker.after(90) == "stuck"
    records.claim(first)
    assert checker.after(10) == "ok"


def test_a_customers_outage_a_limit_and_a_pause_do_not_count(checker, records):
    make_failing(records, records.subscription("down").id)
    records.deliveries(records.subscription("limited", rate_limit_per_second=0.001).id, 50)
    records.conn.execute("UPDATE webhook_flows SET tokens = -10, refilled_at = fencepost_now()")
    records.deliveries(records.subscription("paused").id)
    records.conn.execute(
        "UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x', paused_at = now()"
        " WHERE name = 'paused'"
    )
    assert checker.after(1200) == "ok"
