"""Workers fan out different tenants' events at the same time, and none waits for a frozen one."""

from contextlib import ExitStack, closing
from unittest.mock import PropertyMock, patch

import psycopg
import pytest
from psycopg.adapt import PyFormat, Transformer
from psycopg.pq import TransactionStatus

from fencepost.encryption.keyring import Keyring
from fencepost.store.connections import connect
from fencepost.store.installation.migration import migrate
from fencepost.store.queries import to_raw_cursor_args
from fencepost.store.sending import fanout
from fencepost.store.sending.leases import FreeWorkerCapacity
from fencepost.store.sending.shortlist import NewDeliveries
from fencepost.worker.sending.fanout import POLL_WITHOUT_LISTEN_SECONDS, SHARED_POLL_SECONDS
from support.factories import make_subscription, refuse
from support.fan_outs import TENANTS, lock_all_buckets, skip_outbox_ids
from support.postgres import rows_read
from support.simulation import Simulation
from support.transitions import LEASE
from support.waiting import eventually

ACME, INITECH = TENANTS
SEALED = fanout.NewlySealedPayload("k", b"sealed", None)


@pytest.fixture
def db(superuser_url):
    with psycopg.connect(superuser_url, autocommit=True) as conn:
        yield conn


@pytest.fixture
def connections(db_url):
    with ExitStack() as stack:
        yield [stack.enter_context(connect(db_url, role="worker")) for _ in range(2)]


def publish(db, tenant, count=1):
    rows = db.execute(
        "SELECT webhook_publish('a.b', '{}', tenant => %s::text) FROM generate_series(1, %s)",
        [tenant, count],
    )
    return [id_ for (id_,) in rows]


def write(conn, events, **options):
    rows = [(row, SEALED) for row in fanout.read_outbox(conn, 2000) if row.event_id in events]
    return fanout.fan_out(conn, rows, worker_id="w", **options).outcome


def waiting(db):
    return [id_ for (id_,) in db.execute("SELECT event_id FROM webhook_tenant_outbox ORDER BY id")]


def start_discard(db):
    """Start a discard of all unsent events."""
    (id_,) = db.execute(
        "INSERT INTO webhook_discards"
        " (id, filter, snapshot, reason, matched, eligible, created_by, created_at, expires_at)"
        " VALUES (gen_random_uuid(), '{\"unsent\": true}', pg_current_snapshot(), 'x', 0, 0,"
        " 'dana', now(), 'infinity') RETURNING id"
    ).fetchone()
    db.execute(
        "INSERT INTO webhook_discard_rules (id, patterns, since, until)"
        " VALUES (%s, '{%%}', now() - interval '1 day', now())",
        [id_],
    )
    db.execute(
        "UPDATE webhook_discards SET state = 'RUNNING', started_at = now(), started_by = 'dana'"
    )


def turn_on_order(db):
    db.execute("UPDATE webhook_subscriptions SET ordered = true")


# The locks


@pytest.mark.parametrize("tenant", [ACME, None])
def test_two_fan_outs_overlap_but_never_for_one_tenant(db, connections, tenant):
    first, second = connections
    make_subscription(db, tenant="*")
    earlier, later, other = publish(db, tenant), publish(db, tenant), publish(db, INITECH)
    with first.transaction():
        assert write(first, earlier) == "done"
        assert [write(second, later), write(second, other)] == ["taken", "done"]
    assert write(second, later) == "done"


def test_rows_that_another_worker_is_writing_are_not_skipped_as_locked(db, connections):
    first, second = connections
    earlier, _ = publish(db, ACME, 2)
    rows = fanout.read_outbox(second, 9)
    with first.transaction():
        write(first, [earlier])
        assert fanout.replace_locked_rows(second, rows, share=fanout.ALL_BUCKETS) is None


@pytest.mark.parametrize("barrier", [turn_on_order, start_discard])
def test_a_barrier_waits_for_a_running_fan_out_and_keeps_others_out(db, connections, barrier):
    first, second = connections
    make_subscription(db, tenant="*")
    running, later = publish(db, ACME), publish(db, INITECH)
    db.execute("SET lock_timeout = '20ms'")
    with first.transaction():
        write(first, running)
        with pytest.raises(psycopg.errors.LockNotAvailable, check=is_in_advisory), db.transaction():
            barrier(db)
    with db.transaction():
        barrier(db)
        assert write(second, later) == "taken"
    assert write(second, later) == "done"


def is_in_advisory(error):
    return "pg_advisory_xact_lock" in error.diag.context


def test_fan_outs_take_turns_to_count_what_they_discard(db, connections):
    first, second = connections
    make_subscription(db, tenant="*")
    one, other = publish(db, ACME), publish(db, INITECH)
    start_discard(db)
    with first.transaction():
        assert [write(first, one), write(second, other)] == ["done", "taken"]
    assert write(second, other) == "done"
    assert db.execute("SELECT discarded_later FROM webhook_discard_rules").fetchone() == (2,)


@pytest.mark.slow
def test_two_installations_have_buckets_of_their_own(db_url, db):
    migrate(db_url, "other")
    with connect(db_url, role="worker", schema="other") as other, db.transaction():
        lock_all_buckets(db)
        lock_all_buckets(other)


@pytest.mark.linux
def test_a_write_commits_although_its_worker_does_not_read_the_result(db, connections):
    def send_and_freeze(conn, query, params, _):
        text, values = to_raw_cursor_args(query, params)
        adapter = Transformer(conn)
        dumped = adapter.dump_sequence(values, [PyFormat.AUTO] * len(values))
        conn.pgconn.nonblocking = False
        conn.pgconn.send_query_params(text, dumped, adapter.types, adapter.formats, 1)
        raise TimeoutError

    conn, most = connections[0], fanout.MAX_BATCH_DELIVERIES_PER_TENANT
    for n in range(20):
        make_subscription(db, tenant="t" * 128, name=f"s{n}")
    publish(db, "t" * 128, most // 20)
    rows = [(row, SEALED) for row in fanout.read_outbox(conn, most)]
    leasing = fanout.FanOutLeaseLimits(FreeWorkerCapacity(slots=most, share=most), LEASE)
    with (
        patch.object(fanout, "fetch_all_with_raw_cursor", send_and_freeze),
        pytest.raises(TimeoutError),
    ):
        fanout.fan_out(conn, rows, worker_id="w", leasing=leasing)
    leased = "SELECT FROM webhook_deliveries WHERE current_state = 'LEASED'"
    with closing(conn):
        eventually(lambda: db.execute(leased).rowcount == most, within=20)


# The shares


@pytest.fixture
def simulation(db_url, settings, endpoint_keyring):
    with closing(Simulation(db_url, settings, endpoint_keyring, subscriptions=())) as simulation:
        simulation.beat()
        yield simulation


@pytest.fixture
def steps(simulation, db):
    """The fan-outs of two workers that have just shared a backlog: ACME's, and INITECH's."""
    steps = [worker.steps["fanout"] for worker in simulation.workers]
    with db.transaction():
        lock_all_buckets(db)
        publish_backlog(simulation.root, ACME)
        for step in steps:
            step()
        simulation.wait(0.25)
        for step in steps:
            step()
    steps[0]()
    if waiting(db):
        steps.reverse()
        steps[0]()
    assert waiting(db) == []
    return steps


def publish_backlog(db, tenant):
    first = publish(db, tenant)
    skip_outbox_ids(db, 2000)
    return first + publish(db, tenant)


def test_workers_that_share_read_and_seal_different_events(db, steps):
    acme, initech = publish(db, ACME, 2), publish(db, INITECH, 2)
    with patch.object(Keyring, "seal_payload", return_value=("k", b"sealed")) as seal:
        assert steps[1]() <= SHARED_POLL_SECONDS
        assert waiting(db) == acme
        steps[0]()
    assert [call.kwargs["event_id"] for call in seal.call_args_list] == initech + acme


@pytest.mark.parametrize("quiet", [INITECH, None])
def test_a_workers_backlog_neither_hides_another_workers_events_nor_is_read_by_it(
    db, simulation, steps, monkeypatch, quiet
):
    monkeypatch.setattr("fencepost.worker.sending.fanout.MAX_EVENTS_PER_BATCH", 4)
    publish(db, quiet)
    steps[0]()
    busy, step = (ACME, steps[1]) if waiting(db) else (INITECH, steps[0])
    step()
    backlog = publish(db, busy, 300)
    publish(db, quiet, 2)
    (link,) = (each.link for each in simulation.workers if each.steps["fanout"] is step)
    with link.borrow() as conn:
        conn.execute("SET enable_seqscan = off; DISCARD PLANS", prepare=False)
        conn.execute("BEGIN")
        before = rows_read(conn, "webhook_tenant_outbox")
    step()
    with link.borrow() as conn:
        read = rows_read(conn, "webhook_tenant_outbox") - before
        conn.execute("COMMIT")
    assert waiting(db) == backlog
    assert read < 50


def test_one_worker_has_every_bucket_under_an_ordered_subscription_for_all(db, simulation, steps):
    simulation.subscribe(tenant="*", ordered=True)
    simulation.wait(0.001)
    left = []
    for step in steps:
        db.execute("DELETE FROM webhook_tenant_outbox")
        for tenant in (ACME, INITECH, None):
            publish(db, tenant)
        step()
        left.append(len(waiting(db)))
    assert sorted(left) == [0, 3]


@pytest.mark.parametrize("is_busy", [False, True])
def test_a_silent_workers_buckets_are_taken_over_within_two_seconds(db, simulation, steps, is_busy):
    events = publish_backlog(db, ACME) if is_busy else publish(db, ACME)
    waits = []
    while waiting(db) and sum(waits) < 2:
        assert waiting(db) == events
        waits.append(steps[1]())
        simulation.wait(waits[-1])
    assert 0.5 < sum(waits) < 2


@pytest.mark.usefixtures("steps")
def test_the_shortlist_finds_a_fan_out_that_commits_after_a_later_one(db, simulation, connections):
    first, second = connections
    for tenant in TENANTS:
        simulation.subscribe(tenant=tenant)
    earlier, later = publish(db, ACME), publish(db, INITECH)
    new_deliveries = NewDeliveries()
    with first.transaction():
        write(first, earlier)
        simulation.wait(0.01)
        write(second, later)
        assert [each.tenant for each in new_deliveries.list_due(second)] == [INITECH]
    assert ACME in [each.tenant for each in new_deliveries.list_due(second)]


def test_a_worker_that_loses_its_key_gives_up_its_share(db, simulation, steps):
    publish_backlog(db, ACME)
    for _ in range(6):
        simulation.wait(0.25)
        with patch.object(Keyring, "can_seal", PropertyMock(return_value=False)):
            steps[0]()
        steps[1]()
    assert waiting(db) == []


def test_after_a_backlog_any_worker_takes_any_event_again(db, simulation, steps):
    simulation.wait(1)
    assert [step() for step in steps] == [POLL_WITHOUT_LISTEN_SECONDS] * 2
    for step in steps:
        for tenant in TENANTS:
            publish(db, tenant)
        step()
        assert waiting(db) == []


def test_the_fan_out_goes_on_if_the_database_refuses_to_record_a_share(db, simulation):
    refuse(db, "UPDATE ON webhook_workers", "true")
    publish_backlog(db, ACME)
    simulation.workers[0].steps["fanout"]()
    assert waiting(db) == []


def test_no_transaction_is_open_between_statements_even_for_bad_rows(
    db, superuser_url, simulation, monkeypatch
):
    def noting(cursor, *args, **options):
        try:
            return execute(cursor, *args, **options)
        finally:
            statuses.add(cursor.connection.info.transaction_status)

    locked, _, refused, _ = publish(db, ACME, 4)
    refuse(db, "INSERT ON webhook_payloads", f"NEW.event_id = '{refused}'")
    statuses, execute = set(), psycopg.Cursor.execute
    with psycopg.connect(superuser_url) as other:
        other.execute("SELECT FROM webhook_tenant_outbox WHERE event_id = %s FOR UPDATE", [locked])
        monkeypatch.setattr(psycopg.Cursor, "execute", noting)
        simulation.workers[0].steps["fanout"]()
    assert (waiting(db), statuses) == ([locked, refused], {TransactionStatus.IDLE})


def test_no_part_of_a_split_batch_overtakes_one_that_another_worker_kept_out(db, simulation):
    def kept_out_once(conn, rows, **options):
        if [row.event_id for row, _ in rows] != events[:2]:
            return fan_out(conn, rows, **options)
        with db.transaction():
            lock_all_buckets(db)
            return fan_out(conn, rows, **options)

    events, fan_out = publish(db, ACME, 4), fanout.fan_out
    refuse(db, "INSERT ON webhook_payloads", f"NEW.event_id = '{events[3]}'")
    with patch.object(fanout, "fan_out", kept_out_once):
        simulation.workers[0].steps["fanout"]()
    assert waiting(db) == events
