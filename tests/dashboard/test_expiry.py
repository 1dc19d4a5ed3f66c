"""Workers discard the dead letters that can never be sent or are too old."""

import random
from contextlib import closing
from datetime import timedelta

import psycopg
import pytest

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.store.health import alerts
from fencepost.store.health.notices import claim_due_notices
from fencepost.store.history import deliveries, expiry
from fencepost.store.sending import backfills, replays
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.dashboard import Api
from support.factories import fan_out, pass_time
from support.invariants import check
from support.transitions import acting_as, open_incident, track
from support.waiting import Clock, eventually
from support.workers import SteppedWorker, WorkerThread

pytestmark = pytest.mark.slow

DAY = 86_400
LIMIT = {"dead_letter_retention_days": 7}


@pytest.fixture
def api(app, records):
    return Api(app.test_client(), {"admin": records.token("admin")})


@pytest.fixture(autouse=True)
def sub(records):
    return records.subscription("erp", tenant="acme").id


@pytest.fixture
def work(records, db_url, settings):
    """Let days pass, and run a new worker's background jobs with a worker's rights."""

    def run(days=0, **limits):
        pass_time(records.conn, days * DAY + 60)
        clock = Clock()
        with closing(ReconnectingDbConnection(db_url, name="test")) as link:
            worker = SteppedWorker(
                settings(db_url, **limits),
                link,
                name="w",
                clock=clock,
                rng=random.Random(0),
                on_request=pytest.fail,
            )
            with link.borrow() as conn:
                conn.execute("SET ROLE fencepost_worker")
            with closing(worker):
                for _ in range(5):
                    worker.steps["background"]()
                    clock.now += 1
        track(records.conn)
        check(records.conn)

    return run


def kept(records):
    """Count the deliveries that are not discarded, and all that are stored."""
    query = "SELECT count(*) - count(discarded_at), count(*) FROM webhook_deliveries"
    return records.conn.execute(query).fetchone()


def publish(records, count):
    query = "SELECT webhook_publish('a.b', '{}', tenant => 'acme') FROM generate_series(1, %s)"
    records.conn.execute(query, (count,))
    fan_out(records.conn)


def reject(records, count):
    """Make dead letters whose events have the ids that retention goes by."""
    publish(records, count)
    ids = [id_ for (id_,) in records.conn.execute("SELECT id FROM webhook_deliveries")]
    for id_ in ids:
        records.send(id_, 404)
    return ids


def erase(api, records):
    for (id_,) in records.conn.execute("SELECT id FROM webhook_events").fetchall():
        api.post(f"/events/{id_}/erase")


def remove(api, records):
    sub = records.value("SELECT id FROM webhook_subscriptions")
    assert api.call("DELETE", f"/subscriptions/{sub}").status_code < 300


@pytest.mark.parametrize("end", [remove, erase])
def test_what_cannot_be_sent_is_deleted_a_retention_period_after_a_worker_finds_it(
    api, records, work, end, monkeypatch
):
    monkeypatch.setattr(expiry, "DISCARD_BATCH_SIZE", 2)
    first, *_ = reject(records, 3)
    before = api.get(f"/deliveries/{first}")
    end(api, records)
    records.dead(records.subscription("other").id, 1)
    work(365)
    after = api.get(f"/deliveries/{first}")
    for field in ("state", "dead_reason", "dead_at", "last_error"):
        assert after[field] == before[field]
    work(394)
    assert kept(records) == (1, 4)
    assert records.value("SELECT sum(count) FROM webhook_dead_groups") == 1
    work(396)
    assert kept(records) == (1, 1)


@pytest.mark.parametrize("end", [remove, erase])
def test_what_cannot_be_sent_raises_no_alert(api, viewer, records, sub, end):
    def is_growing():
        return "dlq.growing" in {each.kind for each in alerts.read_threshold_breaches(records.conn)}

    records.dead(sub, 120)
    assert is_growing()
    assert "fencepost_recent_dead_letters 120.0" in viewer.get("/metrics").text
    end(api, records)
    assert not is_growing()
    assert "fencepost_recent_dead_letters 0.0" in viewer.get("/metrics").text


def test_a_removed_endpoints_backlog_is_listed_until_retention_deletes_it(
    api, records, sub, work, settings, db_url
):
    def reasons():
        found = api.get("/deliveries?state=dlq&err=subscription_removed")["data"]
        return [each["dead_reason"] for each in found]

    api.post(f"/subscriptions/{sub}/pause", json={"reason": "moving"})
    publish(records, 20)
    remove(api, records)
    with WorkerThread(Worker(settings(db_url))):
        eventually(lambda: len(reasons()) == 20)
    work()
    assert reasons() == ["subscription_removed"] * 20
    work(31)
    assert kept(records) == (0, 0)


def test_a_backfill_does_not_bring_expired_events_back(records, sub, work):
    reject(records, 2)
    since = records.value("SELECT now() - interval '1 hour'")
    for days in (8, 39):
        work(days, **LIMIT)
        with records.conn.transaction():
            assert backfills.draft_backfill(records.conn, sub, since=since, actor="a").eligible == 0


def test_a_removed_endpoints_backlog_ends_while_its_tenant_is_paused(api, records, sub, work):
    api.post("/tenants/acme/pause", json={"reason": "unpaid"})
    records.deliveries(sub, 2)
    remove(api, records)
    records.deliveries(records.subscription("other", tenant="acme").id)
    work()
    assert kept(records) == (1, 3)


def test_a_removed_tenant_leaves_no_dead_letter_at_a_subscription_to_all(api, records, work):
    records.subscription("all", tenant="*")
    publish(records, 1)
    records.send(records.value("SELECT id FROM webhook_deliveries WHERE tenant IS NULL"), 404)
    api.call("DELETE", "/tenants/acme", status=202)
    work()
    work(31)
    assert kept(records) == (0, 0)


def test_a_removed_endpoints_incident_still_counts_what_never_arrived(api, records, sub, work):
    reject(records, 3)
    url = f"/incidents/{open_incident(records.conn, sub)}"
    api.post("/tenants/acme/pause", json={"reason": "unpaid"})
    records.deliveries(sub, 2)
    remove(api, records)
    work()
    assert api.get(url)["account"]["discarded"] == 5
    assert "5 events never arrived" in api.get(url)["summary"]


def test_dead_letters_expire_only_with_a_limit_and_by_their_latest_death(records, work):
    again, _ = reject(records, 2)
    work(400)
    assert kept(records) == (2, 2)
    records.send_again(again)
    records.send(again, 404)
    work(406, **LIMIT)
    assert kept(records) == (1, 2)
    work(437, **LIMIT)
    assert kept(records) == (0, 1)


def test_an_incident_tells_of_expired_events_after_they_are_deleted(api, records, sub, work):
    reject(records, 3)
    url = f"/incidents/{open_incident(records.conn, sub)}"
    records.conn.execute("UPDATE webhook_incidents SET told_at = began_at")
    work(8, **LIMIT)
    assert api.get(url)["account"]["discarded"] == 3
    work(39, **LIMIT)
    assert kept(records) == (0, 0)
    records.send(records.deliveries(sub)[0], 200)
    work(39.1)
    work(39.2)
    assert "3 were discarded by Fencepost" in api.get(url)["summary"]
    assert [each.reason for each in claim_due_notices(records.conn)] == ["incomplete"]


def test_an_erasure_is_not_put_down_to_the_worker_that_discards(api, records, sub, work):
    records.dead(sub, 1)
    url = f"/incidents/{open_incident(records.conn, sub)}"
    records.send(records.deliveries(sub)[0], 200)
    erase(api, records)
    work(1)
    assert api.get(url)["stage"] == "settled"
    assert "1 was erased by" in api.get(url)["summary"]
    assert "Fencepost" not in api.get(url)["summary"]


def test_an_expired_dead_letter_says_so_and_can_be_replayed(app, viewer, records, sub, work):
    (id_,) = records.dead(sub, 1)
    work(8, **LIMIT)
    customer = Api(app.test_client(), {"admin": records.token("operator", tenant="acme")})
    assert customer.get(f"/deliveries/{id_}")["dead_reason"] == records.value(
        "SELECT dead_reason FROM webhook_deliveries"
    )
    pass_time(records.conn, 0)
    assert "it has expired" in viewer.get(f"/deliveries/{id_}").text
    records.send_again(id_)
    assert kept(records) == (1, 1)


def test_expiry_passes_over_a_dead_letter_that_is_being_replayed(records, sub, work, db_url):
    first, _ = records.dead(sub, 2)
    work(8)
    with psycopg.connect(db_url) as other, other.transaction():
        deliveries.replay_delivery(other, first, actor="dana")
        expiry.discard_old_dead_letters(records.conn, keep=timedelta(days=7))
    assert kept(records) == (1, 2)


@pytest.mark.parametrize(
    ("state", "days", "left"),
    [("DRAFT", 8, 2), ("DRAFT", 9, 0), ("PAUSED", 14, 2), ("PAUSED", 16, 0), ("RUNNING", 16, 2)],
)
def test_expiry_waits_for_a_bulk_replay_unless_it_is_abandoned(
    records, sub, work, db_url, state, days, left
):
    def expire():
        with records.conn.transaction(), acting_as(records.conn, "worker"):
            expiry.discard_old_dead_letters(records.conn, keep=timedelta(days=7))

    records.dead(sub, 2)
    work(8)
    with psycopg.connect(db_url) as other, other.transaction():
        replays.draft_replay(other, DeliveryFilter(), actor="dana")
        expire()
    records.conn.execute("UPDATE webhook_replays SET state = %s", (state,))
    pass_time(records.conn, days * DAY + 120)
    expire()
    assert kept(records) == (left, 2)
