"""Concurrent changes between the fan-out's read of a batch and its write, when it has no lock."""

from contextlib import ExitStack, closing
from uuid import UUID

import psycopg
import pytest

from fencepost.encryption.keyring import Keyring
from fencepost.producer import Producer
from fencepost.publish import publish
from fencepost.store.history.deliveries import search_exact_or_prefix
from fencepost.store.sending import fanout
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.worker.jobs.upkeep import index_skipped_references
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.sending.fanout import FanOutStep, OutboxPollScheduler
from support.factories import make_subscription, pass_time
from support.invariants import check
from support.postgres import rows_read

pytestmark = pytest.mark.parametrize("tenant", [None, "acme"])


@pytest.fixture
def db(superuser_url, tenant):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        make_subscription(conn, tenant=tenant)
        yield conn


@pytest.fixture
def link(db_url):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(
            closing(ReconnectingDbConnection(db_url, name="w", prefers_indexes=True))
        )


@pytest.fixture
def worker(link, keyring):
    def make(name, meanwhile=lambda: None):
        def write_late(_, write):
            meanwhile()
            return write(fanout.FAN_OUT_WITHOUT_LEASING)

        return FanOutStep(
            link(),
            keyring=keyring,
            worker_id=name,
            on_new=lambda: None,
            idle_wait=OutboxPollScheduler(is_listening=lambda: False, clock=lambda: 0.0),
            direct=write_late,
        )

    return make


@pytest.fixture
def send(db, tenant):
    def publish_json(refs=None):
        query = (
            "SELECT webhook_publish_json('a.b', '{}', gen_random_uuid()::text,"
            " tenant => %s::text, refs => %s)"
        )
        return db.execute(query, [tenant, refs]).fetchone()[0]

    return publish_json


def fanned_out(db):
    """Return each delivery's event and the worker that made it, oldest first."""
    return db.execute(
        "SELECT d.event_id, a.worker_id FROM webhook_deliveries d"
        " JOIN webhook_delivery_attempts a ON a.delivery_id = d.id AND a.state = 'ENCRYPTED'"
        " ORDER BY d.created_at, d.position"
    ).fetchall()


def found(db, keyring, text):
    return {UUID(hit.id) for hit in search_exact_or_prefix(db, text, keyring=keyring).hits}


def test_worker_frozen_before_its_write_does_not_block_other_workers(db, worker, send):
    events = [send(), send()]
    worker("frozen", meanwhile=worker("other"))()
    assert fanned_out(db) == [(event, "other") for event in events]
    assert read_refused_row_groups(db) == []
    check(db)


def test_a_batch_that_another_worker_took_in_part_is_read_again(db, worker, send, monkeypatch):
    def take_one():
        with monkeypatch.context() as patch:
            patch.setattr("fencepost.worker.sending.fanout.MAX_EVENTS_PER_BATCH", 1)
            patch.setattr(fanout, "add_rows_of_next_tenants", lambda _, rows, **__: (rows, [], ""))
            other()

    first, second = send(), send()
    other = worker("other")
    worker("late", meanwhile=take_one)()
    assert fanned_out(db) == [(first, "other")]
    worker("late")()
    assert fanned_out(db) == [(first, "other"), (second, "late")]
    check(db)


def test_stale_batch_ignores_an_outbox_id_reused_after_a_failover(db, worker, send):
    def fail_over():
        db.execute("TRUNCATE webhook_events, webhook_tenant_outbox CASCADE")
        db.execute("SELECT setval('webhook_outbox_id_seq', 1, false)")
        later.append(send())

    later = []
    send()
    worker("stale", meanwhile=fail_over)()
    worker("next")()
    assert fanned_out(db) == [(later[0], "next")]


def test_fan_out_skips_more_than_a_batch_of_locked_events_until_unlocked(
    db, superuser_url, worker, send, monkeypatch
):
    monkeypatch.setattr("fencepost.worker.sending.fanout.MAX_EVENTS_PER_BATCH", 2)
    locked = [send() for _ in range(3)]
    step = worker("w")
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT FROM webhook_tenant_outbox FOR UPDATE")
        free = send()
        step()
        assert fanned_out(db) == [(free, "w")]
    step(), step()
    assert [event for event, _ in fanned_out(db)] == [free, *locked]
    assert read_refused_row_groups(db) == []


def test_references_are_found_after_a_restore_has_lost_the_key_of_their_hashes(
    db, worker, send, keyring
):
    step = worker("w")
    send('{"order": 1}')
    step()
    db.execute("TRUNCATE webhook_reference_keys")
    event = send('{"order": 2}')
    step()
    assert found(db, keyring, "order:2") == {event}


def test_references_without_their_key_are_indexed_by_a_worker_that_has_it(db, worker, link, tenant):
    theirs = Keyring.parse(Keyring.generate_key_setting())
    with db.transaction():
        event = publish(db, "a.b", {}, tenant=tenant, refs={"order": 1}, producer=Producer(theirs))
    worker("w")()
    assert (len(fanned_out(db)), found(db, theirs, "order:1")) == (1, set())
    pass_time(db, 61)
    index_skipped_references(link(), theirs)
    assert found(db, theirs, "order:1") == {event}


@pytest.mark.parametrize("is_analysed", [False, True])
def test_plans_from_an_empty_database_read_only_the_batch(db, link, keyring, tenant, is_analysed):
    def publish_many(count):
        db.execute(
            "SELECT webhook_publish_json('a.b', '{}', gen_random_uuid()::text, tenant => %s::text,"
            " refs => jsonb_build_object('n', n)) FROM generate_series(1, %s) n",
            [tenant, count],
        )

    connection = link()
    idle_wait = OutboxPollScheduler(is_listening=lambda: False, clock=lambda: 0.0)
    step = FanOutStep(
        connection, keyring=keyring, worker_id="w", on_new=lambda: None, idle_wait=idle_wait
    )
    if is_analysed:
        db.execute("ANALYZE")
    for count in (2, 2, 2, 300):
        publish_many(count)
        step()
    publish_many(2)
    tables = ("events", "payloads", "references", "idempotency_keys")
    with connection.borrow() as conn:
        conn.execute("BEGIN")
        before = [rows_read(conn, f"webhook_{table}") for table in tables]
    step()
    with connection.borrow() as conn:
        after = [rows_read(conn, f"webhook_{table}") for table in tables]
        conn.execute("COMMIT")
    assert len(fanned_out(db)) == 308
    assert max(now - then for then, now in zip(before, after, strict=True)) < 50
