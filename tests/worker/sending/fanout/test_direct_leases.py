"""The fan-out leases deliveries itself, unless a pause, limit or order leaves them to a claim."""

import random
from collections import Counter
from contextlib import closing
from dataclasses import replace
from unittest import mock
from uuid import UUID

import psycopg
import pytest

from fencepost.errors import DatabaseUnavailableError, IdempotencyConflictError
from fencepost.models import AttemptResult
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.configuration.subscriptions import rotate_signing_secret
from fencepost.store.history.deliveries import search_exact_or_prefix
from fencepost.store.history.events import read_decrypted_payload
from fencepost.store.sending import fanout
from fencepost.store.sending.leases import FreeWorkerCapacity
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.worker import hooks
from fencepost.worker.loop import ReconnectingDbConnection, StepLoopThread
from fencepost.worker.sending.fanout import MAX_EVENTS_PER_BATCH
from support import factories
from support.factories import make_deliveries, make_subscription, subscribe, trail
from support.fan_outs import ROOM, fan_out_and_lease, lock_all_buckets
from support.invariants import check
from support.transitions import LEASE
from support.workers import SteppedWorker

URL = "https://example.com/"


@pytest.fixture
def send(keyring):
    def publish_sealed(conn, count=1, **options):
        producer = Producer(keyring, "public", "node")
        with conn.transaction():
            return [publish(conn, "a.b", [n], producer=producer, **options) for n in range(count)]

    return publish_sealed


@pytest.mark.parametrize("tenant", [None, "acme"])
@pytest.mark.parametrize(
    "terms",
    [
        {"ordered": True},
        {"max_in_flight": 5},
        {"rate_limit_per_second": 5},
        {"customer_max_in_flight": 5},
        {"customer_rate_limit_per_second": 5},
        {"state": "paused", "paused_reason": "operator"},
    ],
)
def test_a_subscription_with_a_pause_limit_or_order_is_left_to_the_claim(conn, send, tenant, terms):
    free = make_subscription(conn, tenant=tenant)
    make_subscription(conn, tenant=tenant, **terms)
    make_subscription(conn, tenant="other")
    send(conn, tenant=tenant)
    made = fan_out_and_lease(conn)
    assert made.deliveries == 2
    assert [(one.subscription_id, one.tenant) for one in made.claimed] == [(free, tenant)]
    assert not fanout.poll_outbox(conn).is_waiting


@pytest.mark.parametrize(
    "change",
    ["max_in_flight = 5", "rate_limit_per_second = 5", "paused_reason = 'x', paused_at = now()"],
)
def test_a_tenant_with_a_pause_or_limit_is_left_to_the_claim(conn, send, change):
    make_subscription(conn, tenant="acme")
    conn.execute(f"UPDATE webhook_tenants SET {change}")
    send(conn, tenant="acme")
    made = fan_out_and_lease(conn)
    assert (made.deliveries, made.claimed) == (1, [])


def test_lease_expiry_is_measured_from_the_leased_trail_row(conn, send):
    make_subscription(conn)
    send(conn)
    fan_out_and_lease(conn)
    assert conn.execute(
        "SELECT d.lease_expires_at - a.created_at FROM webhook_deliveries d"
        " JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'LEASED'"
    ).fetchall() == [(LEASE,)]


def test_due_deliveries_are_not_overtaken_but_sleeping_ones_are(conn, send):
    behind, sleeping = make_subscription(conn), make_subscription(conn)
    make_deliveries(conn, behind)
    make_deliveries(conn, sleeping, due="fencepost_now() + interval '1 day'")
    send(conn)
    assert [one.subscription_id for one in fan_out_and_lease(conn).claimed] == [sleeping]


def test_each_subscription_gets_its_oldest_deliveries_up_to_its_share(conn, send):
    new, grown, over = (make_subscription(conn) for _ in range(3))
    events = send(conn, 5)
    room = FreeWorkerCapacity(
        slots=100, share=2, shares={grown: 4, over: 1}, open_requests={grown: 1, over: 3}
    )
    made = fan_out_and_lease(conn, room)
    assert Counter(one.subscription_id for one in made.claimed) == {new: 2, grown: 3}
    assert list(made.payloads) == events[:3]


def test_raised_share_applies_even_among_200_other_raised_shares(conn, send):
    shares = {make_subscription(conn): 3} | {UUID(int=n): 3 for n in range(200)}
    send(conn, 3)
    room = FreeWorkerCapacity(slots=100, share=2, shares=shares)
    assert len(fan_out_and_lease(conn, room).claimed) == 3


def test_single_event_is_not_leased_for_a_subscription_at_its_share(conn, send):
    free, full = make_subscription(conn), make_subscription(conn)
    send(conn)
    room = FreeWorkerCapacity(
        slots=100, share=2, shares={free: 4}, open_requests={free: 3, full: 2}
    )
    assert [one.subscription_id for one in fan_out_and_lease(conn, room).claimed] == [free]


@pytest.mark.parametrize(
    ("limits", "leased"),
    [
        ({"slots": 0}, {}),
        ({"slots": 4}, {"big": 2, "small": 2}),
        ({"tenant_room": 2, "tenant_rooms": {"big": 1}}, {"big": 1, "small": 2}),
    ],
)
def test_direct_leases_respect_worker_and_tenant_capacity(conn, send, limits, leased):
    for tenant in ("big", "big", "big", "small"):
        make_subscription(conn, tenant=tenant)
    send(conn, 3, tenant="big")
    send(conn, 3, tenant="small")
    assert (
        Counter(one.tenant for one in fan_out_and_lease(conn, replace(ROOM, **limits)).claimed)
        == leased
    )


@pytest.mark.parametrize(("maximum", "outcome"), [(1, "too_many"), (2, "done")])
def test_a_batch_with_too_many_deliveries_to_lease_is_untouched(
    conn, send, monkeypatch, maximum, outcome
):
    monkeypatch.setattr(fanout, "MAX_BATCH_DELIVERIES_PER_TENANT", maximum)
    make_subscription(conn)
    send(conn, 2)
    rows = [(row, None) for row in fanout.read_outbox(conn, 9)]
    leasing = fanout.FanOutLeaseLimits(ROOM, LEASE)
    assert fanout.fan_out(conn, rows, worker_id="w", leasing=leasing).outcome == outcome
    is_written = conn.execute("SELECT FROM webhook_delivery_attempts").rowcount > 0
    assert (is_written, fanout.poll_outbox(conn).is_waiting) == (maximum == 2, maximum == 1)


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
    with closing(ReconnectingDbConnection(db_url, name="w")) as link:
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
    for lease in list(worker.transport.open):
        worker.transport.answer(lease, AttemptResult(200))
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
        lock_all_buckets(db)
        deliver(worker)
    assert len(sent) == 0
    deliver(worker)
    before = ["RECEIVED", "ENCRYPTED", "LEASED", "ATTEMPTED"]
    assert [(request.body, told) for request, told in sent] == [(b"[0]", before)] * 2
    commits = set(db.execute("SELECT * FROM commits"))
    assert commits == {("LEASED", "off"), ("ATTEMPTED", "on"), ("DELIVERED", "on")}
    check(db)


@pytest.mark.parametrize("size", [10, 100_000])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_event_with_tenant_key_and_refs_is_sent_without_a_claim(
    db, worker, sent, keyring, endpoint_keyring, is_sealed, size
):
    subscribe(db, endpoint_keyring, URL, tenant="acme")
    subscribe(db, endpoint_keyring, URL, tenant="acme", filter="payload.total > 100")
    factories.describe(db, "a.b", schema={}, validation="note")
    body = b'{"note": "%s", "total": 1}' % (b"x" * size)
    options = {"tenant": "acme", "idempotency_key": "k", "producer": Producer(keyring)}
    with db.transaction():
        if is_sealed:
            event = publish(db, "a.b", body, refs={"order": 7}, **options)
        else:
            query = "SELECT webhook_publish('a.b', %s, 'application/json', 'k', 'acme', %s)"
            ((event,),) = db.execute(query, [body, '{"order": 7}'])
    deliver(worker)
    assert [(request.body, told[-2:]) for request, told in sent] == [
        (body, ["LEASED", "ATTEMPTED"])
    ]
    assert [
        UUID(hit.id) for hit in search_exact_or_prefix(db, "order:7", keyring=keyring).hits
    ] == [event]
    assert read_decrypted_payload(db, keyring, event) == body
    for table in ("webhook_filtered", "webhook_unchecked_events"):
        assert db.execute(f"SELECT event_id FROM {table}").fetchall() == [(event,)]
    with db.transaction(), pytest.raises(IdempotencyConflictError):
        publish(db, "a.b", body.replace(b"1", b"2"), **options)


def test_the_next_request_has_the_new_url_and_secrets(db, worker, sent, send, endpoint_keyring):
    def next_request():
        send(db)
        deliver(worker)
        request, _ = sent.pop()
        return request.url, len(dict(request.headers)["webhook-signature"].split())

    id_, _ = subscribe(db, endpoint_keyring, URL)
    assert next_request() == (URL, 1)
    moved = endpoint_keyring.seal_with_context(f"{URL}new".encode(), context=("endpoint", str(id_)))
    db.execute("UPDATE webhook_subscriptions SET endpoint_sealed = %s", (moved,))
    assert next_request() == (f"{URL}new", 1)
    with db.transaction():
        rotate_signing_secret(db, endpoint_keyring, id_, actor="dana")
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
    assert [note.step for note in read_refused_row_groups(db)] == [step]
    check(db)


@pytest.mark.parametrize(
    ("is_undone", "terms"),
    [
        (False, {}),
        (True, {}),
        (True, {"tenant": "*"}),
        pytest.param(True, {"filter": "true"}, marks=pytest.mark.slow),
    ],
)
def test_an_outage_between_lease_and_attempt_sends_the_event_once(
    db, worker, sent, send, endpoint_keyring, monkeypatch, is_undone, terms
):
    subscribe(db, endpoint_keyring, URL, **terms)
    send(db)
    with worker.link.borrow() as conn:
        if is_undone:  # as a crash undoes an asynchronous commit
            conn.execute("BEGIN")
        end = f"SELECT pg_terminate_backend({conn.info.backend_pid}, 30000)"
    with monkeypatch.context() as patch:
        patch.setattr(hooks, "run_hook", lambda moment, _: moment == "claimed" and db.execute(end))
        with pytest.raises(DatabaseUnavailableError):
            worker.steps["fanout"]()
    assert len(sent) == 0
    for step in ("claim", "fanout", "quick_lane", "slow_lane", "claim"):
        worker.steps[step]()
    deliver(worker)
    assert len(sent) == 1
    assert worker.in_flight.wait_until_no_leases(0)
    check(db)


def test_a_large_fan_out_keeps_no_claim_waiting_and_later_events_are_leased_again(
    db, worker, sent, send, endpoint_keyring
):
    db.execute(
        "INSERT INTO webhook_subscriptions (id, name, endpoint_sealed, endpoint_origin,"
        " endpoint_masked) SELECT gen_random_uuid(), n, '', '', '' FROM generate_series(0, %s) n",
        [fanout.MAX_BATCH_DELIVERIES_PER_TENANT],
    )
    subscribe(db, endpoint_keyring, URL, tenant="acme")
    send(db)
    deliver(worker)
    states = db.execute("SELECT current_state, count(*) FROM webhook_deliveries GROUP BY 1")
    assert states.fetchall() == [("ENCRYPTED", fanout.MAX_BATCH_DELIVERIES_PER_TENANT + 1)]
    send(db, tenant="nobody")
    deliver(worker)
    send(db, tenant="acme")
    deliver(worker)
    assert len(sent) == 1


def test_fan_out_may_lease_over_a_batch_but_at_most_half_the_free_slots(db, worker, send):
    send(db)
    with mock.patch.object(fanout, "fan_out", wraps=fanout.fan_out) as write:
        worker.steps["fanout"]()
    room = write.call_args.kwargs["leasing"].room
    assert MAX_EVENTS_PER_BATCH < room.slots <= room.free // 2


def test_a_draining_worker_leases_nothing(db, worker, send, endpoint_keyring):
    subscribe(db, endpoint_keyring, URL)
    send(db)
    worker.begin_to_drain()
    worker.steps["fanout"]()
    assert db.execute("SELECT current_state FROM webhook_deliveries").fetchall() == [("ENCRYPTED",)]


@pytest.mark.parametrize(
    ("events", "ordered", "status", "is_woken"),
    [
        (1, False, 200, False),
        (1, False, 503, True),
        (3, False, 200, True),
        (2, True, 200, False),  # its success leases the next
        (2, True, 400, True),
    ],
)
def test_a_response_wakes_the_claim_only_if_something_may_wait(
    db, worker, send, endpoint_keyring, events, ordered, status, is_woken
):
    subscribe(db, endpoint_keyring, URL, ordered=ordered)
    send(db, events)
    for step in ("fanout", "claim", "claim"):
        worker.steps[step]()
    with mock.patch.object(StepLoopThread, "wake", autospec=True) as wake:
        worker.transport.answer(next(iter(worker.transport.open)), AttemptResult(status))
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
    alone, full, _ = worker.transport.open
    worker.transport.answer(alone, AttemptResult(200))
    assert not worker.is_waiting_for_capacity
    worker.transport.answer(full, AttemptResult(200))
    assert worker.is_waiting_for_capacity
