"""The fan-out leases and sends what nothing holds back, and leaves the rest to the claim."""

import random
import re
from collections import Counter
from contextlib import closing
from dataclasses import replace
from unittest import mock

import psycopg
import pytest

from fencepost.errors import DatabaseUnavailableError
from fencepost.models import Reply
from fencepost.publish import Producer, publish
from fencepost.store import fanout
from fencepost.store.fanout import _PARTS
from fencepost.store.leases import Room
from fencepost.store.refused import read_refused
from fencepost.store.subscriptions import rotate_secret
from fencepost.worker import hooks
from fencepost.worker.loop import Loop, StepConnection
from support import factories
from support.factories import make_deliveries, make_subscription, subscribe, trail
from support.invariants import check
from support.moves import LEASE
from support.workers import SteppedWorker

ROOM = Room(slots=100, share=100)
URL = "https://example.com/"


@pytest.fixture
def send(keyring):
    def publish_sealed(conn, count=1, **options):
        producer = Producer(keyring, "public", "node")
        with conn.transaction():
            return [publish(conn, "a.b", [n], producer=producer, **options) for n in range(count)]

    return publish_sealed


def direct(conn, room=ROOM, batch=200):
    return fanout.fan_out_and_lease(conn, worker_id="w", lease=LEASE, room=room, batch=batch)


def test_both_fan_outs_match_subscriptions_with_the_same_sql(conn):
    def words(text):
        return " ".join(re.sub("--.*", "", text).split())

    ((source,),) = conn.execute("SELECT pg_get_functiondef('webhook_fan_out_and_lease'::regproc)")
    for part in (_PARTS["matches"], _PARTS["recipients"]):
        assert words(part % {"types": "event_types", "tenants": "event_tenants"}) in words(source)


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize(
    "terms",
    [
        {"ordered": True},
        {"max_in_flight": 5},
        {"rate_limit_per_second": 5},
        {"state": "paused", "paused_reason": "operator"},
        {"needs_revision": "9999"},
    ],
)
def test_a_subscription_with_a_pause_limit_or_order_is_left_to_the_claim(conn, send, tenant, terms):
    free = make_subscription(conn, tenant=tenant)
    make_subscription(conn, tenant=tenant, **terms)
    make_subscription(conn, tenant="other")
    send(conn, tenant=tenant)
    made = direct(conn)
    assert made.deliveries == 2
    assert [(one.subscription_id, one.tenant) for one in made.claimed] == [(free, tenant)]
    assert not fanout.look(conn).is_waiting


@pytest.mark.parametrize(
    "change",
    ["max_in_flight = 5", "rate_limit_per_second = 5", "paused_reason = 'x', paused_at = now()"],
)
def test_a_tenant_with_a_pause_or_limit_is_left_to_the_claim(conn, send, change):
    make_subscription(conn, tenant="acme")
    conn.execute(f"UPDATE webhook_tenants SET {change}")
    send(conn, tenant="acme")
    made = direct(conn)
    assert (made.deliveries, made.claimed) == (1, [])


def test_a_lease_counts_from_its_row_in_the_trail(conn, send):
    make_subscription(conn)
    send(conn)
    direct(conn)
    assert conn.execute(
        "SELECT d.lease_expires_at - a.created_at FROM webhook_deliveries d"
        " JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'LEASED'"
    ).fetchall() == [(LEASE,)]


def test_due_deliveries_are_not_overtaken_but_sleeping_ones_are(conn, send):
    behind, sleeping = make_subscription(conn), make_subscription(conn)
    make_deliveries(conn, behind)
    make_deliveries(conn, sleeping, due="fencepost_now() + interval '1 day'")
    send(conn)
    assert [one.subscription_id for one in direct(conn).claimed] == [sleeping]


def test_each_subscription_gets_its_oldest_deliveries_up_to_its_share(conn, send):
    new, grown, over = (make_subscription(conn) for _ in range(3))
    events = send(conn, 5)
    room = Room(slots=100, share=2, shares={grown: 4, over: 1}, held={grown: 1, over: 3})
    made = direct(conn, room)
    assert Counter(one.subscription_id for one in made.claimed) == {new: 2, grown: 3}
    assert list(made.payloads) == events[:3]


@pytest.mark.parametrize(
    ("limits", "leased"),
    [
        ({"slots": 0}, {}),
        ({"slots": 4}, {"big": 2, "small": 2}),
        ({"tenant_room": 2, "tenant_rooms": {"big": 1}}, {"big": 1, "small": 2}),
    ],
)
def test_tenants_share_the_slots_and_keep_to_their_room(conn, send, limits, leased):
    for tenant in ("big", "big", "big", "small"):
        make_subscription(conn, tenant=tenant)
    send(conn, 3, tenant="big")
    send(conn, 3, tenant="small")
    assert Counter(one.tenant for one in direct(conn, replace(ROOM, **limits)).claimed) == leased


@pytest.mark.parametrize("why", ["plaintext", "refs", "schema", "events", "deliveries"])
def test_a_batch_that_needs_the_general_fan_out_is_untouched(conn, send, monkeypatch, why):
    make_subscription(conn)
    send(conn, 2, refs={"order": "1"} if why == "refs" else None)
    if why == "plaintext":
        factories.publish(conn, "a.b")
    elif why == "schema":
        factories.describe(conn, "a.b", schema={}, validation="note")
    elif why == "deliveries":
        monkeypatch.setattr(fanout, "TENANT_SHARE", 1)
    waiting = fanout.lock_outbox(conn, 10)
    assert direct(conn, batch=2 if why == "events" else 200).outcome == "declined"
    assert fanout.lock_outbox(conn, 10) == waiting
    assert conn.execute("SELECT count(*) FROM webhook_deliveries").fetchone() == (0,)


# A whole worker


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def sent():
    return []


@pytest.fixture
def worker(db, db_url, settings, sent):
    with closing(StepConnection(db_url, name="w")) as link:
        worker = SteppedWorker(
            settings(db_url),
            link,
            name="w",
            clock=lambda: 0.0,
            rng=random.Random(1),
            on_request=lambda request: sent.append((request, trail(db, request.lease.delivery_id))),
        )
        worker.steps["heartbeat"]()
        yield worker
        worker.close()


def deliver(worker):
    worker.steps["fanout"]()
    for lease in list(worker.desk.open):
        worker.desk.answer(lease, Reply(200))
        worker.steps["settle"]()


def test_requests_leave_without_a_claim_after_one_durable_commit(
    db, worker, sent, send, endpoint_keyring
):
    db.execute(
        "CREATE TABLE commits (state text, setting text); GRANT INSERT ON commits TO PUBLIC;"
        " CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO commits"
        " VALUES (NEW.current_state, current_setting('synchronous_commit')); RETURN NULL; END $$;"
        " CREATE CONSTRAINT TRIGGER note AFTER INSERT OR UPDATE ON webhook_deliveries"
        " INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()"
    )
    for _ in range(2):
        subscribe(db, endpoint_keyring, URL)
    send(db)
    with db.transaction():
        assert fanout.take_fan_out(db)
        deliver(worker)
    assert len(sent) == 0
    deliver(worker)
    before = ["RECEIVED", "ENCRYPTED", "LEASED", "ATTEMPTED"]
    assert [(request.body, told) for request, told in sent] == [(b"[0]", before)] * 2
    commits = set(db.execute("SELECT * FROM commits"))
    assert commits == {("LEASED", "off"), ("ATTEMPTED", "on"), ("DELIVERED", "on")}
    check(db)


def test_the_next_request_has_the_new_url_and_secrets(db, worker, sent, send, endpoint_keyring):
    def next_request():
        send(db)
        deliver(worker)
        request, _ = sent.pop()
        return request.url, len(dict(request.headers)["webhook-signature"].split())

    id_, _ = subscribe(db, endpoint_keyring, URL)
    assert next_request() == (URL, 1)
    moved = endpoint_keyring.seal(f"{URL}new".encode(), context=("endpoint", str(id_)))
    db.execute("UPDATE webhook_subscriptions SET endpoint_sealed = %s", (moved,))
    assert next_request() == (f"{URL}new", 1)
    with db.transaction():
        rotate_secret(db, endpoint_keyring, id_, actor="dana")
    assert next_request() == (f"{URL}new", 2)
    factories.pass_time(db, 25 * 3600)
    assert next_request() == (f"{URL}new", 1)


@pytest.mark.parametrize(("write", "step"), [("INSERT", "fan-out"), ("UPDATE", "attempt")])
def test_a_refused_row_stops_no_other(db, worker, sent, send, endpoint_keyring, write, step):
    subscribe(db, endpoint_keyring, URL)
    bad, _ = send(db, 2)
    factories.refuse(db, f"{write} ON webhook_deliveries", f"NEW.event_id = '{bad}'")
    worker.steps["fanout"]()
    worker.steps["claim"]()
    assert [request.body for request, _ in sent] == [b"[1]"]
    assert [note.step for note in read_refused(db)] == [step]
    check(db)


@pytest.mark.parametrize("is_undone", [False, True])
def test_an_outage_between_lease_and_attempt_sends_the_event_once(
    db, worker, sent, send, endpoint_keyring, monkeypatch, is_undone
):
    subscribe(db, endpoint_keyring, URL)
    send(db)
    with worker.link.use() as conn:
        if is_undone:  # as a crash undoes an asynchronous commit
            conn.execute("BEGIN")
        end = f"SELECT pg_terminate_backend({conn.info.backend_pid}, 30000)"
    with monkeypatch.context() as patch:
        patch.setattr(hooks, "reach", lambda moment, _: moment == "claimed" and db.execute(end))
        with pytest.raises(DatabaseUnavailableError):
            worker.steps["fanout"]()
    assert len(sent) == 0
    worker.steps["claim"]()
    deliver(worker)
    assert len(sent) == 1
    assert worker.in_flight.wait_empty(0)
    check(db)


def test_a_draining_worker_leases_nothing(db, worker, send, endpoint_keyring):
    subscribe(db, endpoint_keyring, URL)
    send(db)
    worker.begin_to_drain()
    worker.steps["fanout"]()
    assert db.execute("SELECT current_state FROM webhook_deliveries").fetchall() == [("ENCRYPTED",)]


@pytest.mark.parametrize(
    ("events", "ordered", "status", "is_woken"),
    [(1, False, 200, False), (1, False, 503, True), (3, False, 200, True), (2, True, 200, True)],
)
def test_a_response_wakes_the_claim_only_if_something_may_wait(
    db, worker, send, endpoint_keyring, events, ordered, status, is_woken
):
    subscribe(db, endpoint_keyring, URL, ordered=ordered)
    send(db, events)
    for step in ("fanout", "claim", "claim"):
        worker.steps[step]()
    with mock.patch.object(Loop, "wake", autospec=True) as wake:
        worker.desk.answer(next(iter(worker.desk.open)), Reply(status))
        worker.steps["settle"]()
    assert ("claim" in [call.args[0].name for call in wake.mock_calls]) == is_woken


def test_a_full_subscription_does_not_make_others_wake_the_claim(
    db, worker, send, endpoint_keyring
):
    subscribe(db, endpoint_keyring, URL)
    send(db)
    worker.steps["fanout"]()
    other, _ = subscribe(db, endpoint_keyring, URL)
    db.execute(
        "UPDATE webhook_subscriptions SET event_type_patterns = '{x}' WHERE id <> %s", [other]
    )
    send(db, 3)
    for step in ("fanout", "claim", "claim"):
        worker.steps[step]()
    alone, full, _ = worker.desk.open
    worker.desk.answer(alone, Reply(200))
    assert not worker.wants_room
    worker.desk.answer(full, Reply(200))
    assert worker.wants_room
