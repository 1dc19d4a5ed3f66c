"""Retention's batches are bounded, and no row or worker that is stuck blocks other rows."""

import itertools
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import psycopg
import pytest

from fencepost.operations.checks.workers import check_retention
from fencepost.store.history import retention
from fencepost.store.history.deliveries import replay_delivery
from fencepost.store.sending.refused_rows import read_refused_row_groups
from fencepost.worker.jobs import USUAL_PAUSE
from fencepost.worker.jobs.retention import DeleteOldDeliveriesStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import fan_out, make_subscription, pass_time, publish
from support.invariants import check
from support.postgres import pooling
from support.traffic import send_events
from support.transitions import acting_as, dead_letter, deliver
from support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.versions]

KEEP = timedelta(days=30)
ADD_ORPHAN = (
    "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state)"
    " VALUES (fencepost_uuid7(now() - interval '1 day'), 1, 'RECEIVED')"
)


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def step(db_url):
    """The step, with a clock that advances by a second at each reading."""
    link = ReconnectingDbConnection(db_url, name="test retention")
    yield DeleteOldDeliveriesStep(link, keep=KEEP, clock=itertools.count().__next__)
    link.close()


@pytest.fixture
def other(db, superuser_url):
    """A second session. Retention's lock timeout is cut to 20 ms."""
    db.execute("ALTER FUNCTION webhook_expire_events SET lock_timeout = '20ms'")
    with psycopg.connect(superuser_url) as conn:
        yield conn


def make_events(db, events, *, endpoints=1, end=deliver):
    for _ in range(endpoints):
        make_subscription(db)
    ids = publish(db, "a.b", events)
    with db.transaction():
        fan_out(db)
    end(db, [id_ for (id_,) in db.execute("SELECT id FROM webhook_deliveries")])
    overdue(db, hours=1)
    return sorted(ids)


def overdue(db, *, hours):
    pass_time(db, (KEEP + timedelta(hours=hours)).total_seconds())


def count(db, table):
    return db.execute(f"SELECT count(*) FROM webhook_{table}").fetchone()[0]


def expire(db, size=retention.FULL_BATCH_SIZE):
    with db.transaction(), acting_as(db, "worker"):
        return retention.delete_expired_events(db, keep=KEEP, size=size)


def event_ids(db):
    return [id_ for (id_,) in db.execute("SELECT id FROM webhook_events ORDER BY id")]


def finish_in_pairs(conn):
    batches = (retention.delete_expired_events(conn, keep=KEEP, size=2) for _ in range(2000))
    assert any(batch.is_over for batch in batches)


def finish(step):
    assert any(step() == USUAL_PAUSE for _ in range(100))


def entries_read(db, action):
    """Return how many rows and index entries of our tables an action reads."""
    query = (
        "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class"
        " WHERE relname ^@ 'webhook_' AND NOT relname ^@ 'webhook_retention'"
    )
    with db.transaction():
        ((before,),) = db.execute(query)
        action()
        return db.execute(query).fetchone()[0] - before


@pytest.mark.parametrize(("endpoints", "payload_bytes"), [(12, 0), (1, 140_000)])
def test_batch_takes_fewer_events_with_many_deliveries_or_large_payloads(
    db, endpoints, payload_bytes
):
    make_events(db, 5, endpoints=endpoints)
    db.execute("UPDATE webhook_events SET payload_bytes = %s", (payload_bytes,))
    assert expire(db, 10) == retention.DeletedRowCounts(3, 3 * endpoints, is_over=False)
    assert count(db, "delivery_attempts") == 2 * endpoints * 5


def test_event_too_large_for_one_batch_is_deleted_in_several(db, step):
    make_events(db, 1, endpoints=12)
    db.execute(
        "INSERT INTO webhook_bodies (delivery_id, event_id, content_type, sealed)"
        " SELECT id, event_id, '', repeat('x', 8000)::bytea FROM webhook_deliveries;"
        " INSERT INTO webhook_responses SELECT id, 1, '' FROM webhook_deliveries"
    )
    while retention.delete_expired_trails(db, keep=KEEP):
        pass
    for bodies in (4, 0):
        assert not expire(db, 2).is_over
        assert (count(db, "bodies"), count(db, "deliveries")) == (bodies, 12)
    assert expire(db, 2).deliveries == 12
    assert retention.delete_expired_trails(db, keep=KEEP, size=2)
    assert (count(db, "delivery_attempts"), count(db, "responses")) == (40, 8)
    finish(step)
    assert (count(db, "delivery_attempts"), count(db, "responses")) == (0, 0)


def test_batch_shrinks_after_a_timeout_and_trails_are_still_deleted(db, step, caplog):
    make_events(db, 20, endpoints=0)
    db.execute(ADD_ORPHAN)
    db.execute(
        "CREATE FUNCTION time_out() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN"
        " IF (SELECT count(*) FROM gone) > 8 THEN RAISE query_canceled; END IF; RETURN NULL; END$$;"
        " CREATE TRIGGER slow AFTER DELETE ON webhook_events REFERENCING OLD TABLE AS gone"
        " EXECUTE FUNCTION time_out()"
    )
    step()
    assert (count(db, "events"), count(db, "delivery_attempts")) == (20, 0)
    assert "retention.shrunk size=125 " in caplog.text
    finish(step)
    assert count(db, "events") == 0


def test_undeletable_event_is_reported_and_does_not_block_other_events(db, step):
    kept = make_events(db, 5)[2]
    db.execute("CREATE TABLE invoices (event_id uuid REFERENCES webhook_events)")
    db.execute("INSERT INTO invoices VALUES (%s)", (kept,))
    finish(step)
    assert db.execute("SELECT id FROM webhook_events").fetchall() == [(kept,)]
    (note,) = read_refused_row_groups(db)
    assert (note.step, note.example) == ("expire", kept)
    assert "invoices" in note.error


@pytest.mark.parametrize("table", ["events", "payloads", "delivery_attempts"])
def test_a_locked_row_keeps_only_its_event_until_the_next_pass(db, step, other, table):
    make_events(db, 3)
    other.execute(f"SELECT FROM webhook_{table} LIMIT 1 FOR SHARE")
    finish(step)
    assert (count(db, "events"), count(db, "delivery_attempts")) == (1, 5)
    other.rollback()
    overdue(db, hours=3)
    finish(step)
    assert count(db, "events") == 0


def test_locked_orphan_trail_does_not_block_other_trails(db, step, other):
    db.execute(f"{ADD_ORPHAN}; {ADD_ORPHAN}")
    overdue(db, hours=1)
    other.execute("SELECT FROM webhook_delivery_attempts LIMIT 1 FOR SHARE")
    finish(step)
    assert count(db, "delivery_attempts") == 1


def test_locked_position_or_table_marks_no_event_as_refused(db, other):
    make_events(db, 2)
    other.execute("SELECT FROM webhook_retention FOR SHARE")
    assert expire(db, 1) == retention.DeletedRowCounts(1, 1, is_over=False)
    other.rollback()
    other.execute("LOCK webhook_payloads IN SHARE MODE")
    with pytest.raises(psycopg.errors.LockNotAvailable):
        retention.delete_expired_events(db, keep=KEEP, size=1)
    assert not read_refused_row_groups(db)


def test_no_event_is_blamed_if_another_worker_has_moved_on_meanwhile(db, monkeypatch):
    ids = make_events(db, 3)

    def fail_after_another_worker(*_):
        db.execute("UPDATE webhook_retention SET last_id = %s", (ids[1],))
        raise psycopg.errors.QueryCanceled

    monkeypatch.setattr(retention, "_expire_events", fail_after_another_worker)
    with pytest.raises(psycopg.errors.QueryCanceled):
        retention.delete_expired_events(db, keep=KEEP, size=1)
    assert not read_refused_row_groups(db)


def test_workers_delete_different_ranges_at_once_and_take_over_that_of_a_killed_one(
    db, other, superuser_url
):
    ids = make_events(db, 9)
    expire(db, 2)
    other.execute("SELECT FROM webhook_payloads WHERE event_id = %s FOR SHARE", (ids[3],))
    with psycopg.connect(superuser_url, autocommit=True) as slow, ThreadPoolExecutor() as pool:
        pid = slow.info.backend_pid
        db.execute("ALTER FUNCTION webhook_expire_events SET lock_timeout = '1min'")
        batch = pool.submit(retention.delete_expired_events, slow, keep=KEEP, size=2)
        eventually(lambda: db.execute("SELECT pg_blocking_pids(%s)", (pid,)).fetchone()[0])
        db.execute("ALTER FUNCTION webhook_expire_events SET lock_timeout = '20ms'")
        try:
            assert expire(db, 1).events == 0, "a single event comes from the first range"
            assert [expire(db, 2).events for _ in range(3)] == [2, 2, 0]
            assert not expire(db, 2).is_over
            assert event_ids(db) == [ids[2], ids[3], ids[8]]
            assert retention.read_retention_lag(db, KEEP) > timedelta(minutes=59)
        finally:
            db.execute("SELECT pg_terminate_backend(%s, 30000)", (pid,))
        assert isinstance(batch.exception(), psycopg.OperationalError)
    other.rollback()
    finish_in_pairs(db)
    assert count(db, "events") == count(db, "delivery_attempts") == 0


@pytest.mark.parametrize("size", [1, 2])
def test_worker_that_is_frozen_between_any_two_statements_delays_no_range(db, superuser_url, size):
    class FreezingCursor(psycopg.Cursor):
        def execute(self, *args, **options):
            super().execute(*args, **options)
            db.execute("SELECT FROM webhook_retention FOR UPDATE NOWAIT")
            held = "SELECT FROM pg_locks WHERE pid = %s"
            assert not db.execute(held, (self.connection.info.backend_pid,)).rowcount
            return self

    make_events(db, 5)
    with psycopg.connect(superuser_url, autocommit=True, cursor_factory=FreezingCursor) as frozen:
        while not retention.delete_expired_events(frozen, keep=KEEP, size=size).is_over:
            retention.delete_expired_trails(frozen, keep=KEEP)
    assert count(db, "events") == 0


@pytest.mark.programs
def test_four_workers_behind_a_pooler_delete_all_but_the_unfinished_in_one_pass(db, db_url):
    def work(url):
        with psycopg.connect(url, autocommit=True, prepare_threshold=None) as conn:
            finish_in_pairs(conn)

    ids = make_events(db, 150, endpoints=2)
    kept = sorted(random.Random(0).sample(ids, 40))
    replayed = "SELECT DISTINCT ON (event_id) id FROM webhook_deliveries WHERE event_id = ANY (%s)"
    with db.transaction():
        for (id_,) in db.execute(replayed, (kept,)).fetchall():
            replay_delivery(db, id_, actor="user dana")
    with pooling(db_url, connections=3) as pooler, ThreadPoolExecutor() as pool:
        list(pool.map(work, [pooler.url("fencepost")] * 4))
    assert event_ids(db) == kept
    assert count(db, "deliveries") == 2 * len(kept)
    check(db)


def test_an_error_that_no_smaller_batch_avoids_fails_the_step(db, step, other):
    make_events(db, 1)
    other.execute("LOCK webhook_payloads IN SHARE MODE")
    with pytest.raises(psycopg.errors.LockNotAvailable):
        step()


def test_many_kept_dead_letters_are_reread_only_daily(db, step):
    def both_passes():
        expire(db)
        retention.delete_expired_trails(db, keep=KEEP)

    make_events(db, 30, end=dead_letter)
    db.execute("UPDATE webhook_retention SET kept_rows = 1e7, trail_kept_rows = 1e7")
    finish(step)
    overdue(db, hours=3)
    assert entries_read(db, both_passes) < 30
    overdue(db, hours=24.5)
    both_passes()
    overdue(db, hours=26)
    assert entries_read(db, both_passes) > 30 * 7


def test_retention_speeds_up_and_doctor_warns_only_when_far_behind(db, step):
    def warnings():
        with db.transaction(), acting_as(db, "dashboard"):
            return [each.subject for each in check_retention(db, 30)]

    make_events(db, 5)
    db.execute("UPDATE webhook_events SET payload_bytes = 2e7")  # one for each batch
    usual_rest = step()
    assert not warnings()
    overdue(db, hours=4)
    assert 0 < step() < usual_rest / 2
    assert warnings() == ["retention"]
    finish(step)
    assert not warnings()


def test_plans_made_for_empty_tables_read_only_the_batch(db, keyring):
    db.execute("ANALYZE webhook_events, webhook_deliveries, webhook_delivery_attempts")
    db.execute("ANALYZE webhook_idempotency_keys, webhook_payloads, webhook_references")
    expire(db)
    db.execute("INSERT INTO webhook_tenants (id) VALUES ('acme')")
    make_subscription(db, tenant="acme")
    send_events(db, keyring, range(300))
    overdue(db, hours=1)
    assert entries_read(db, lambda: expire(db, 4)) < 300
    assert count(db, "events") < 300


def test_a_lag_shows_before_any_batch_has_succeeded(db):
    db.execute("SELECT webhook_publish_json('a.b', '{}')")
    pass_time(db, 40 * 86400)
    assert list(check_retention(db, 30))
    assert not list(check_retention(db, 90))
    db.execute("UPDATE webhook_retention SET due_at = fencepost_now()")
    assert not list(check_retention(db, 30))


@pytest.mark.parametrize(("kept_rows", "hours_late"), [(0, 29), (10**7, 5)])
def test_kept_events_lag_until_an_overdue_full_pass_reaches_them(db, step, kept_rows, hours_late):
    def lag_hours(*, at):
        overdue(db, hours=at)
        return round(retention.read_retention_lag(db, KEEP) / timedelta(hours=1))

    make_events(db, 2, end=dead_letter)
    db.execute("UPDATE webhook_retention SET kept_rows = %s", (kept_rows,))
    finish(step)
    assert lag_hours(at=1) == 0
    assert lag_hours(at=30) == hours_late
    expire(db, 1)
    assert lag_hours(at=32) == hours_late + 2
    while count(db, "events WHERE id > (SELECT last_id FROM webhook_retention)"):
        assert not expire(db, 1).is_over
    assert lag_hours(at=32) == 0
