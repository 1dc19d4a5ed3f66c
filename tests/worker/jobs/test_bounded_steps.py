"""Background steps work in bounded batches, and none fails on the same batch for good."""

from contextlib import closing
from datetime import timedelta
from functools import partial

import pytest
from psycopg.errors import QueryCanceled, RaiseException

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.models import Discard
from fencepost.store import pruning
from fencepost.store.configuration import tenants
from fencepost.store.sending import bulk, discards
from fencepost.store.statistics import dead_groups, rollups
from fencepost.worker.jobs import USUAL_PAUSE, upkeep
from fencepost.worker.jobs.batch_size import BatchSize
from fencepost.worker.jobs.bulk import BulkDiscardStep
from fencepost.worker.loop import ReconnectingDbConnection
from support.factories import make_subscription, pass_time, refuse, stop_time
from support.waiting import Clock

KEEP = timedelta(days=30)


@pytest.fixture
def link(db_url):
    with closing(ReconnectingDbConnection(db_url, name="test")) as link:
        yield link


def time_out_once(records, step, write):
    records.conn.execute(
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN RAISE query_canceled; END';"
        f"CREATE TRIGGER slow BEFORE {write} EXECUTE FUNCTION slow()"
    )
    with pytest.raises(QueryCanceled):
        step()
    records.conn.execute("DROP FUNCTION slow CASCADE")


def add_hour(records, sub, days_ago):
    records.conn.execute(
        "INSERT INTO webhook_rollups VALUES (%s, 60, date_bin('1 hour', fencepost_now() - %s,"
        " 'epoch'), 1, 1, 1, 0, 1, 1, 0, 0, 0, 0, 0, 0, '{}', '{}')",
        (sub, timedelta(days=days_ago)),
    )


def start_discard(records, sub):
    with records.conn.transaction():
        draft = discards.draft_discard(
            records.conn, DeliveryFilter.from_params({"sub": [str(sub)]}), actor="a"
        )
        bulk.start_action(records.conn, Discard, draft.id, actor="a", reason="r")


def test_expired_records_are_deleted_in_batches(records, link, monkeypatch):
    monkeypatch.setattr(pruning, "ROWS_PER_BATCH", 2)
    records.conn.execute(
        "INSERT INTO webhook_answers SELECT '', int4send(n), NULL, now() - n * interval '1 year'"
        " FROM generate_series(0, 3) n"
    )
    step = partial(upkeep.delete_expired_records, link, keep=KEEP)
    count = "SELECT count(*) FROM webhook_answers"
    assert (step(), records.value(count)) == (0, 2)
    assert (step(), records.value(count)) == (USUAL_PAUSE, 1)


def test_a_recount_splits_a_large_group_and_stores_only_whole_counts(records, link, monkeypatch):
    def counts():
        query = "SELECT array_agg(count ORDER BY subscription_id) FROM webhook_dead_groups"
        return records.value(query)

    monkeypatch.setattr(dead_groups, "DEAD_LETTERS_PER_RECOUNT", 2)
    first, large, last = sorted(records.subscription(name).id for name in "abc")
    dead = [records.dead(sub, 1)[0] for sub in (first, *[large] * 5, last)]
    step = upkeep.CountDeadLettersStep(link)
    rest = USUAL_PAUSE
    assert [(step(), counts()) for _ in range(4)] == [*[(0, [1])] * 3, (rest, [1, 5, 1])]
    for id_ in dead[::3]:
        records.discard(id_)
    pass_time(records.conn, 86_400)
    assert [(step(), counts()) for _ in range(3)] == [(0, [5, 1]), (0, [5, 1]), (rest, [4])]
    times = "SELECT ARRAY[min(dead_at), max(dead_at)] FROM webhook_deliveries"
    stored = records.value("SELECT ARRAY[first_at, last_at] FROM webhook_dead_groups")
    assert stored == records.value(f"{times} WHERE discarded_at IS NULL")


def test_recount_includes_dead_letters_with_equal_timestamps(records):
    stop_time(records.conn, records.value("SELECT now() + interval '1 hour'"))
    records.dead(records.subscription().id, 3)
    position = dead_groups.recount_dead_letters(records.conn, rows=2)
    assert dead_groups.recount_dead_letters(records.conn, position, rows=2) is None
    assert records.value("SELECT count FROM webhook_dead_groups") == 3


def test_old_hours_are_deleted_and_days_summed_in_batches(records, monkeypatch):
    monkeypatch.setattr(rollups, "EXPIRED_ROLLUPS_PER_BATCH", 3)
    monkeypatch.setattr(rollups, "SUBSCRIPTIONS_PER_SUM", 2)
    conn = records.conn
    stop_time(conn, records.value("SELECT now()"))
    for sub in (rollups.ALL_SUBSCRIPTIONS_ID, *(make_subscription(conn) for _ in range(3))):
        add_hour(records, sub, 40)
        add_hour(records, sub, 4)
    before = rollups.read_rollup_progress(conn).fold_before
    assert not rollups.compact_minutes_to_hours(conn, before=before, keep=KEEP)
    assert rollups.compact_minutes_to_hours(conn, before=before, keep=KEEP)
    day = rollups.read_rollup_progress(conn).whole_day

    def sum_batch():
        assert rollups.read_rollup_progress(conn).whole_day == day
        rollups.write_sums_ending_with_day(conn, day)
        return records.value("SELECT count(*) FROM webhook_rollup_sums WHERE minutes = 1440")

    assert sum_batch() == 2
    rollups.compact_minutes_to_hours(conn, before=before + timedelta(hours=1), keep=KEEP)
    assert [sum_batch(), sum_batch()] == [2, 4]  # the compaction made it start over
    assert rollups.read_rollup_progress(conn).whole_day != day


def test_a_failing_compaction_does_not_stop_the_counting(records, link):
    sub = records.subscription().id
    records.dead(sub, 1)
    add_hour(records, sub, 40)
    refuse(records.conn, "DELETE ON webhook_rollups", "true")
    with pytest.raises(RaiseException):
        upkeep.StatisticsRollupStep(link, keep=KEEP)()
    assert records.value("SELECT max(dead) FROM webhook_rollups") == 1


def test_an_erasure_that_timed_out_goes_on_in_smaller_batches(records, link, monkeypatch):
    monkeypatch.setattr(tenants, "ERASE_BATCH_SIZE", 4)
    records.deliveries(records.subscription(tenant="acme").id, 4)
    with records.conn.transaction():
        tenants.remove_tenant(records.conn, "acme", actor="a")
    step = partial(upkeep.erase_removed_tenants, link, BatchSize(), clock=Clock())
    time_out_once(records, step, "UPDATE ON webhook_events")
    step()
    assert records.value("SELECT count(erased_at) FROM webhook_events") == 1


def test_discards_take_turns(records, link, monkeypatch):
    monkeypatch.setattr(discards.run_discard_batch, "__defaults__", (1,))
    for name in "ab":
        records.dead(sub := records.subscription(name).id, 2)
        start_discard(records, sub)
    step = BulkDiscardStep(link)
    step()
    step()
    assert records.value("SELECT array_agg(discarded) FROM webhook_discards") == [1, 1]


def test_a_discard_that_timed_out_walks_the_table_in_parts(records, link, monkeypatch):
    monkeypatch.setattr("fencepost.worker.jobs.bulk.SLOW_DISCARD_LOOKS", 2)
    records.dead(records.subscription("other").id, 5)
    records.dead(sub := records.subscription().id, 2)
    start_discard(records, sub)
    step = BulkDiscardStep(link)
    time_out_once(records, step, "UPDATE ON webhook_deliveries")
    for state in ("RUNNING", "RUNNING", "RUNNING", "DONE"):
        step()
        assert records.value("SELECT state FROM webhook_discards") == state
    assert records.value("SELECT discarded FROM webhook_discards") == 2
