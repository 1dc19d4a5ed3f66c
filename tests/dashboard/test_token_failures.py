"""Deliveries that had no OAuth2 token."""

from datetime import timedelta
from functools import partial

import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import Cause
from fencepost.health.alerts import AlertKind
from fencepost.models import ErrorClass
from fencepost.store.health import alerts
from fencepost.store.health.diagnoses import diagnose_subscriptions
from fencepost.store.health.notices import claim_due_notices
from fencepost.store.history.deliveries import list_deliveries
from fencepost.store.statistics import dead_groups
from fencepost.worker.worker import Worker
from support.factories import pass_time
from support.receiver import Receiver
from support.sending import Sending
from support.transitions import roll, settle, track
from support.waiting import eventually
from support.workers import WorkerThread

pytestmark = pytest.mark.slow


@pytest.fixture
def failed(records, settings, db_url, endpoint_keyring):
    """One dead letter and one retry without a token, and a dead letter with a real 503."""
    sending = Sending(records, partial(settings, db_url), endpoint_keyring)
    with Receiver(503) as down:
        client = {"token_url": down.url, "client_id": "a", "client_secret": "b"}
        subscribe = partial(sending.subscribe, down.url, tenant="acme", max_attempts=1)
        dead, _ = subscribe(name="dead", oauth2=client)
        hour = {"backoff_base_seconds": 3600, "backoff_cap_seconds": 3600}
        subscribe(name="retried", oauth2=client, max_attempts=2, **hour)
        subscribe(name="plain")
        records.conn.execute("SELECT webhook_publish('a', '{}', tenant => 'acme')")
        with sending.worker():
            sending.rows("FAILED", 3)
            eventually(lambda: records.value("SELECT sum(dead) FROM webhook_rollups"))
        track(records.conn)  # the worker may have stopped before it followed the last failure
        yield dead.id


def test_the_api_and_the_pages_tell_token_failures_from_a_503(
    failed, records, settings, db_url, make_app
):
    client = make_app(db_url).test_client()
    client.set_cookie("fencepost_session", records.user("root", "admin"))
    token = {"Authorization": f"Bearer {records.token('admin')}"}

    def errors(query):
        rows = client.get(f"/api/v1/deliveries?{query}", headers=token).json["data"]
        return sorted(row["last_error"] for row in rows)

    assert errors("err=token_unavailable") == ["token_unavailable"] * 2
    assert errors("err=http_5xx") == ["http_5xx"]
    assert len(errors("err=http_5xx&err=token_unavailable")) == 3
    assert errors("err=token_unavailable&err=dns&state=dlq") == ["token_unavailable"]
    for page in ("/dlq", "/subscriptions", f"/subscriptions/{failed}"):
        assert "token_unavailable" in client.get(page).text, page

    wanted = {"filter": {"err": ["token_unavailable", "dns"], "state": "dlq"}, "reason": "repaired"}
    replay = client.post("/api/v1/replays", json=wanted, headers=token).json["id"]
    client.post(f"/api/v1/replays/{replay}/start", json={"confirm": 1}, headers=token)
    query = "SELECT count(*) FROM webhook_delivery_attempts WHERE state = %s"
    with WorkerThread(Worker(settings(db_url))):
        eventually(lambda: records.value(query, "DLQ") == 3)
    assert records.value(query, "REPLAYED") == 1
    assert errors("err=token_unavailable&state=dlq") == ["token_unavailable"]


def test_health_lists_and_dlq_groups_tell_token_failures_from_a_503(failed, records, monkeypatch):
    group = {"state": "dlq", "sub": str(failed), "err": "token_unavailable"}
    assert len(list_deliveries(records.conn, DeliveryFilter.from_json(group)).rows) == 1
    diagnosis = diagnose_subscriptions(records.conn, [failed])[failed]
    assert "token_unavailable" in [each.reason.code for each in diagnosis.problems]
    monkeypatch.setattr(dead_groups, "DLQ_SIZE_CACHE_THRESHOLD", 0)
    with records.conn.transaction():
        records.conn.execute("UPDATE webhook_dead_groups_counted SET due_at = '2000-01-01'")
        dead_groups.recount_dead_letters(records.conn)
    for error in ("token_unavailable", "http_5xx"):
        scope = DeliveryFilter.from_json({"state": "dlq", "discarded": "0", "err": error})
        groups = dead_groups.read_dead_letter_groups(records.conn, scope)
        assert groups.as_of
        assert [(row.error, row.count) for row in groups.rows] == [(error, 1)]


@pytest.mark.usefixtures("failed")
def test_token_failures_alert_the_operator_and_notify_the_customer(records):
    db = records.conn
    retried = records.value("SELECT id FROM webhook_subscriptions WHERE name = 'retried'")
    for seconds in (900, 1800, 2700):
        pass_time(db, seconds)
        (id_,) = records.deliveries(retried)
        records.attempt(lease := records.claim(id_))
        settle(db, lease, Cause.RETRY, error=ErrorClass.TOKEN_UNAVAILABLE, delay=timedelta(days=1))
        roll(db)
        with db.transaction():
            alerts.open_and_close_alerts(db, alerts.read_threshold_breaches(db))
    (alert,) = (one for one in alerts.read_open_alerts(db) if one.subscription_id == retried)
    assert alert.kind is AlertKind.SUBSCRIPTION_FAILING
    assert "OAuth2 token" in alert.note
    with db.transaction():
        notices = claim_due_notices(db)
    told = [one.event_type for one in notices if one.payload["endpoint"]["id"] == str(retried)]
    assert told == ["fencepost.endpoint.failing"]
