"""The relay is fair to tenants, keeps each tenant's order, and does not rescan kept rows."""

import random
from collections import defaultdict
from contextlib import ExitStack

import psycopg
import pytest

from fencepost.relay import turns
from fencepost.store.relay import outbox
from support.waiting import eventually


@pytest.fixture
def _small_batches(monkeypatch):
    monkeypatch.setattr(outbox, "MAX_BATCH_ROWS", 10)


def step(ours, relay, times):
    for _ in range(times):
        ours.clock.skipped += 0.3
        relay()


@pytest.mark.usefixtures("_small_batches")
@pytest.mark.parametrize("busy", ["'acme'", "NULL", "n % 5", "n % 100", "n / 10"])
def test_row_does_not_wait_behind_other_tenants_backlogs(app, ours, relay, busy):
    app.insert_many(500, tenant=busy)
    first = app.insert(tenant="quiet")
    step(ours, relay, 6)
    assert first in ours.event_ids()
    second = app.insert(tenant="quiet")
    step(ours, relay, 3)
    assert second in ours.event_ids()
    assert relay.current_status().backlog >= app.count() > 400


@pytest.mark.usefixtures("_small_batches")
def test_tenant_with_a_short_burst_does_not_wait_behind_a_longer_burst(app, ours, relay):
    app.insert_many(10, tenant="n % 2")
    app.insert_many(500, tenant="0")
    last = app.insert(tenant="1")
    step(ours, relay, 3)
    for _ in range(4):
        relay()
    assert last in ours.event_ids()


@pytest.mark.usefixtures("_small_batches")
def test_ordered_subscription_for_all_tenants_forces_global_order(app, ours, relay, records):
    records.subscription("audit", tenant="*", ordered=True)
    ids = [app.insert(tenant=tenant) for tenant in "a" * 50 + "b"]
    step(ours, relay, 6)
    assert ours.event_ids() == ids


@pytest.mark.parametrize("seed", range(6))
def test_each_tenant_keeps_its_order_beside_late_commits(app, ours, monkeypatch, seed):
    monkeypatch.setattr(outbox, "MAX_BATCH_ROWS", 4)
    monkeypatch.setattr(outbox, "MIN_SCANNED_ROWS", 30)
    monkeypatch.setattr(outbox, "MAX_SCANNED_ROWS", 30)
    monkeypatch.setattr(turns, "MAX_SIDE_TRACKS", 16 if seed % 3 else 1)
    rng = random.Random(seed)
    ours.add(app.url, keep_seconds=seed % 2 * 600)
    relay = ours.relay()
    inserted = defaultdict(list)
    tenants = ["a", "b", "c", None]
    with ExitStack() as stack:
        conns = {tenant: stack.enter_context(psycopg.connect(app.url)) for tenant in tenants}
        for tenant in rng.choices(tenants, k=50):
            conn = conns[tenant]
            for _ in range(rng.choice([1, 1, 1, 15])):
                inserted[tenant].append(app.insert(tenant=tenant, on=conn))
            if rng.random() < 0.7:
                conn.commit()
            step(ours, relay, rng.randrange(4))
    for _ in range(500):
        if not app.count("relayed_at IS NULL"):
            break
        step(ours, relay, 1)
    relayed = ours.event_ids()
    for ids in inserted.values():
        assert [each for each in relayed if each in ids] == ids


@pytest.fixture
def keeping(app, ours):
    """The relay of a source with 20,000 kept rows."""
    ours.add(app.url, keep_seconds=3600)
    relay = ours.relay()
    ours.drain(relay)
    write_and_await_statistics(
        app,
        "INSERT INTO fencepost_outbox (event_type, payload, relayed_at)"
        " SELECT 'a.b', '{}', now() FROM generate_series(1, 20000)",
    )
    step(ours, relay, 10)
    ours.tidy(relay)
    return relay


def read_statistic(app, name):
    """Read a table statistic after the other sessions have ended, which flushes their counts."""
    others = (
        "SELECT FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL"
    )
    eventually(lambda: app.conn.execute(others).rowcount == 1)
    return app.conn.execute(f"SELECT {name} FROM pg_stat_user_tables").fetchone()[0]


def write_and_await_statistics(app, statement):
    writes = "SELECT n_tup_ins + n_tup_upd FROM pg_stat_user_tables"
    before = app.conn.execute(writes).fetchone()
    with psycopg.connect(app.url) as conn:
        conn.execute(statement)
    eventually(lambda: app.conn.execute(writes).fetchone() != before)


def test_kept_rows_of_an_idle_source_are_not_scanned_after_a_restart(app, ours, keeping):
    keeping.close()
    before = read_statistic(app, "idx_tup_fetch + seq_tup_read")
    restarted = ours.take_over(keeping)
    step(ours, restarted, 30)
    assert restarted.current_status().backlog == 0
    restarted.close()
    assert 0 < read_statistic(app, "idx_tup_fetch + seq_tup_read") - before < 20_000


@pytest.mark.parametrize("restarts", [False, True])
def test_a_row_that_appears_among_kept_rows_is_found(app, ours, keeping, restarts):
    write_and_await_statistics(app, "UPDATE fencepost_outbox SET relayed_at = NULL WHERE id = 7")
    if restarts:
        keeping.close()
    ours.tidy(ours.take_over(keeping) if restarts else keeping)
    assert len(ours.event_ids()) == 1


def test_a_row_that_a_policy_hid_between_two_inspections_is_found(app, ours, keeping):
    app.conn.execute(
        "ALTER TABLE fencepost_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;"
        "CREATE POLICY p ON fencepost_outbox USING (true) WITH CHECK (true)"
    )
    ours.tidy(keeping)
    write_and_await_statistics(app, "UPDATE fencepost_outbox SET relayed_at = NULL WHERE id = 7")
    for condition in ("id <> 7", "true"):
        app.conn.execute(f"ALTER POLICY p ON fencepost_outbox USING ({condition})")
        ours.clock.skipped += 6
        ours.drain(keeping)
    ours.tidy(keeping)
    assert len(ours.event_ids()) == 1
