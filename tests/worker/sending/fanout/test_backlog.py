"""Under a backlog, the fan-out reads and encrypts the next batch ahead of time."""

import json
import threading
from contextlib import closing

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.errors import KeyUnavailableError
from fencepost.events import matches_idempotency_fingerprint
from fencepost.store.history.deliveries import search_exact_or_prefix
from fencepost.store.history.events import get_event, read_decrypted_refs
from fencepost.store.sending import fanout
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import (
    REST_SECONDS_PER_REQUEST,
    FanOutStep,
    OutboxPollScheduler,
)
from support.factories import make_subscription, refuse
from support.fan_outs import lock_all_buckets
from support.invariants import check
from support.postgres import rows_read

BATCH = 4


@pytest.fixture
def db(superuser_url, monkeypatch):
    monkeypatch.setattr("fencepost.worker.sending.fanout.MAX_EVENTS_PER_BATCH", BATCH)
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        make_subscription(conn, tenant="*")
        yield conn


@pytest.fixture
def link(db_url):
    with closing(ReconnectingDbConnection(db_url, name="w", prefers_indexes=True)) as link:
        yield link


@pytest.fixture
def worker(link, keyring):
    def make(**options):
        idle_wait = OutboxPollScheduler(is_listening=lambda: False, clock=lambda: 0.0)
        return FanOutStep(
            link,
            keyring=keyring,
            worker_id="w",
            on_new=lambda: None,
            idle_wait=idle_wait,
            **options,
        )

    return make


def send(db, count, tenant="acme", size=0):
    rows = db.execute(
        "SELECT webhook_publish_json('a.b', jsonb_build_array(n, repeat('x', %s)),"
        " gen_random_uuid()::text, tenant => %s::text, refs => jsonb_build_object('n', n))"
        " FROM generate_series(1, %s) n",
        [size, tenant, count],
    )
    return [id_ for (id_,) in rows]


def fanned_out(db):
    rows = db.execute("SELECT event_id FROM webhook_deliveries ORDER BY created_at, position")
    return [id_ for (id_,) in rows]


def drain(step):
    assert any(step() for _ in range(30))


@pytest.mark.parametrize(("tenant", "size"), [(None, 0), ("acme", 5000), ("acme", 20_000)])
def test_each_event_keeps_its_place_payload_key_and_references(
    db, worker, keyring, monkeypatch, tenant, size
):
    monkeypatch.setattr(fanout, "MAX_BATCH_LARGE_PAYLOAD_BYTES", 70_000)
    events = send(db, 3 * BATCH + 1, tenant, size)
    drain(worker())
    assert fanned_out(db) == events
    read = "SELECT sealed, mac FROM webhook_payloads JOIN webhook_idempotency_keys USING (event_id)"
    types = {"event_type": "a.b", "content_type": "application/json"}
    for n, event in enumerate(events, 1):
        sealed, mac = db.execute(f"{read} WHERE event_id = %s", [event]).fetchone()
        payload = keyring.unseal_payload(sealed, event_id=event, **types)
        assert json.loads(payload) == [n, "x" * size]
        assert matches_idempotency_fingerprint(keyring, mac, payload=payload, **types)
        assert read_decrypted_refs(db, keyring, event) == {"n": str(n)}
    (hit,) = search_exact_or_prefix(db, "n:6", keyring=keyring).hits
    assert hit.id == str(events[5])
    check(db)


def test_a_quiet_tenant_joins_the_next_write_which_takes_two_round_trips(db, worker, monkeypatch):
    def counting(cursor, query, *args, **options):
        threads.append(threading.get_ident())
        return execute(cursor, query, *args, **options)

    send(db, 4 * BATCH)
    step = worker()
    step()
    (quiet,) = send(db, 1, "quiet")
    threads = []
    execute = psycopg.Cursor.execute
    with monkeypatch.context() as patch:
        patch.setattr(psycopg.Cursor, "execute", counting)
        step()
    assert threads.count(threading.get_ident()) == 2
    assert quiet in fanned_out(db)


def test_a_batch_that_another_worker_took_meanwhile_is_dropped(db, worker):
    events = send(db, 4 * BATCH)
    step = worker()
    step()
    worker()()
    assert step() > 0
    drain(step)
    assert fanned_out(db) == events


def test_no_batch_overtakes_one_that_was_not_written(db, worker):
    events = send(db, 3 * BATCH)
    step = worker()
    with db.transaction():
        lock_all_buckets(db)
        step()
    drain(step)
    assert fanned_out(db) == events


def test_a_refused_event_holds_up_no_other(db, worker):
    events = send(db, 4 * BATCH)
    refuse(db, "INSERT ON webhook_deliveries", f"NEW.event_id = '{events.pop(BATCH + 1)}'")
    drain(worker())
    assert fanned_out(db) == events


def test_failed_background_encryption_is_repeated_by_the_fan_out(db, worker, monkeypatch):
    def seal_here_only(*args, **options):
        if threading.current_thread() is not here:
            failures.append(options["event_id"])
            raise KeyUnavailableError("not now")
        return seal(*args, **options)

    failures = []
    here = threading.current_thread()
    seal = Keyring.seal_payload
    monkeypatch.setattr(Keyring, "seal_payload", seal_here_only)
    events = send(db, 2 * BATCH)
    drain(worker())
    assert (failures, fanned_out(db)) == ([events[BATCH]], events)


@pytest.mark.parametrize("compress", [True, False])
def test_an_event_counts_as_encrypted_only_after_its_fan_out(db, worker, compress):
    db.execute("UPDATE webhook_publish_settings SET compress = %s", [compress])
    (event,) = send(db, 1)
    read_version = "SELECT xmin::text FROM webhook_events"
    version = db.execute(read_version).fetchone()
    assert not get_event(db, event).is_encrypted
    worker()()
    assert get_event(db, event).is_encrypted
    assert db.execute(read_version).fetchone() == version


@pytest.mark.parametrize("statistics", ["none", "empty", "fresh"])
def test_a_batch_reads_neither_the_whole_backlog_nor_all_subscriptions(
    db, link, worker, statistics
):
    tables = ("tenant_outbox", "events", "idempotency_keys", "subscriptions")
    analyse = "ANALYZE " + ", ".join(f"webhook_{table}" for table in tables)
    if statistics == "empty":
        db.execute(analyse)
    for n in range(50):
        make_subscription(db, tenant=f"t{n}")
    send(db, 300)
    if statistics == "fresh":
        db.execute(analyse)
    step = worker()
    step()
    with link.borrow() as conn:
        conn.execute("BEGIN")
        before = {table: rows_read(conn, f"webhook_{table}") for table in tables}
    step()
    with link.borrow() as conn:
        read = {table: rows_read(conn, f"webhook_{table}") - before[table] for table in tables}
        conn.execute("COMMIT")
    assert max(read.values()) < 150, read


@pytest.mark.parametrize(("ended", "counted"), [(0, 0), (2, 2), (1000, BATCH)])
def test_a_busy_worker_rests_between_batches_only_for_requests_that_end(db, worker, ended, counted):
    events = send(db, 3 * BATCH, tenant=None)
    step = worker(busy_count=lambda: ended)
    assert [step(), step()] == [counted * REST_SECONDS_PER_REQUEST] * 2
    drain(step)
    assert fanned_out(db) == events
