"""The worker's rollup step: its interval, lock, batches and sums."""

import random
from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import count, product
from typing import Any

import psycopg
import pytest
from psycopg import Connection

from conftest import MakeSettings
from fencepost.encryption.keyring import Keyring
from fencepost.stats.figures import TimeWindow
from fencepost.store.rows import read_database_time
from fencepost.store.statistics import rollups
from fencepost.store.statistics.figures import (
    read_counters_and_histograms,
    read_metrics_time_series,
    read_rolled_up_until,
)
from fencepost.worker.jobs.upkeep import STATISTICS_ROLLUP_RUN_INTERVAL, StatisticsRollupStep
from fencepost.worker.loop import ReconnectingDbConnection
from fencepost.worker.worker import Worker
from support.factories import make_deliveries, make_subscription, pass_time, subscribe
from support.postgres import Explained
from support.receiver import Receiver
from support.stats import steps_of
from support.transitions import deliver
from support.waiting import eventually
from support.workers import WorkerThread

MakeStep = Callable[[], StatisticsRollupStep]


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def make_step(db_url: str) -> Iterator[MakeStep]:
    links: list[ReconnectingDbConnection] = []

    def make() -> StatisticsRollupStep:
        links.append(ReconnectingDbConnection(db_url, name="rollup"))
        return StatisticsRollupStep(links[-1], keep=timedelta(days=30))

    yield make
    for link in links:
        link.close()


def delivered(db: Connection[Any]) -> int:
    now = read_database_time(db)
    return read_counters_and_histograms(
        db, TimeWindow(now - timedelta(hours=2), now + timedelta(hours=2))
    ).delivered


def test_rollup_runs_once_per_interval_across_all_workers(
    db: Connection[Any], make_step: MakeStep
) -> None:
    one, other = make_step(), make_step()
    deliver(db, make_deliveries(db, make_subscription(db), 3))
    while one() == 0:
        pass
    assert delivered(db) == 3
    deliver(db, make_deliveries(db, make_subscription(db)))
    assert 0 < other() <= STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds()
    assert delivered(db) == 3
    pass_time(db, STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds())
    assert other() == STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds()
    assert delivered(db) == 4


def test_step_is_skipped_while_another_worker_holds_the_rollup_lock(
    db: Connection[Any], make_step: MakeStep
) -> None:
    deliver(db, make_deliveries(db, make_subscription(db)))
    step = make_step()
    with db.transaction():
        assert rollups.try_lock_rollups(db)
        assert step() == STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds()
        assert delivered(db) == 0
    while step() == 0:
        pass
    assert delivered(db) == 1


def test_a_backlog_is_worked_off_in_batches_of_rows(
    db: Connection[Any], make_step: MakeStep, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollups, "TRAIL_ROWS_PER_BATCH", 20)
    sub = make_subscription(db)
    step, as_of = make_step(), read_rolled_up_until(db)
    for _ in range(20):
        deliver(db, make_deliveries(db, sub))
    runs = 1
    while step() == 0:
        assert read_rolled_up_until(db) == as_of  # advances only after the last batch
        runs += 1
    assert delivered(db) == 20
    assert 2 < runs < 20
    assert read_rolled_up_until(db) > as_of


@pytest.mark.slow
def test_a_run_reads_only_its_subscriptions_rows_on_stale_statistics(db):
    read = (
        "SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class"
        " WHERE relname ^@ 'webhook_rollups' OR relname ^@ 'webhook_outcomes'"
    )
    db.execute("ANALYZE webhook_rollups, webhook_outcomes")
    subs = [make_subscription(db) for _ in range(30)]
    for _ in range(2):
        deliver(db, [id_ for sub in subs for id_ in make_deliveries(db, sub)])
        with db.transaction():
            ((before,),) = db.execute(read)
            rollups.roll_up_new_trail_rows(db)
            ((after,),) = db.execute(read)
    assert after - before < 8 * len(subs)


@pytest.mark.slow
def test_a_backlog_of_many_minutes_is_counted_without_comparing_each_with_all(db):
    sub, minutes = make_subscription(db), 40
    for minute in range(minutes):
        pass_time(db, 60 * minute)
        make_deliveries(db, sub)
    explained = Explained(db, [sub])
    db.execute("SET auto_explain.log_nested_statements = on")
    with db.transaction():
        rollups.roll_up_new_trail_rows(db)
    assert sum(node.get("Rows Removed by Join Filter", 0) for node in explained.nodes()) < minutes


def test_finished_days_get_daily_sums(db: Connection[Any], make_step: MakeStep) -> None:
    day = read_database_time(db).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(
        days=4
    )
    db.execute(
        "INSERT INTO webhook_rollups SELECT %s, 1, %s + n * interval '20 minutes',"
        " 1, 1, 1, 0, 1, 1, 0, 0, 0, 0, 0, 0, '{}', '{}' FROM generate_series(0, 143) AS n",
        (rollups.ALL_SUBSCRIPTIONS_ID, day),
    )
    window = TimeWindow(day, day + timedelta(days=2))
    step, found = make_step(), read_counters_and_histograms(db, window)
    assert found.delivered == 144
    for _ in range(3):
        while step() == 0:
            pass
        pass_time(db, STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds())
    query = "SELECT starts_at, delivered FROM webhook_rollup_sums WHERE minutes = 1440 ORDER BY 1"
    assert db.execute(query).fetchall() == [(day, 72), (day + timedelta(days=1), 72)]
    assert read_counters_and_histograms(db, window) == found


def test_half_hours_are_summed_and_again_when_a_minute_changes(db, make_step):
    now, step, chance, runs = read_database_time(db), make_step(), random.Random(3), count()
    db.execute(
        "INSERT INTO webhook_rollups SELECT %s, 1, date_trunc('minute', %s) - n * interval '7 min',"
        " 1, 1, 1, 0, n, 1, 0, 0, 0, 0, 0, 0, ARRAY[10000 + n %% 3], ARRAY[n]"
        " FROM generate_series(1, 230) AS n",
        (rollups.ALL_SUBSCRIPTIONS_ID, now),
    )
    starts = [now - timedelta(minutes=chance.randrange(200, 1400)) for _ in range(10)]
    windows = [TimeWindow(at, at + (now - at) * chance.uniform(0.7, 1)) for at in starts]
    windows.append(TimeWindow(now - timedelta(days=2), now))

    def read():
        steps = (timedelta(minutes=n) for n in (10, 30, 120))
        return [read_counters_and_histograms(db, window) for window in windows] + [
            read_metrics_time_series(db, steps_of(window, length))
            for length, window in product(steps, windows[:-1])
        ]

    def catch_up():
        for _ in range(3):
            pass_time(db, next(runs) * STATISTICS_ROLLUP_RUN_INTERVAL.total_seconds())
            while step() == 0:
                pass

    found = read()
    catch_up()
    assert read() == found
    late = "UPDATE webhook_rollups SET dead = 1 WHERE minutes = 1 AND delivered = 100"
    assert db.execute(late).rowcount == 1
    found = read()
    assert found[len(windows) - 1].dead == 1
    catch_up()
    assert read() == found
    db.execute("DELETE FROM webhook_rollups WHERE minutes = 1 AND delivered = 100")
    assert read_counters_and_histograms(db, windows[-1]).dead == 1  # so it came from a sum


def test_a_batch_that_timed_out_becomes_smaller(make_step, monkeypatch):
    asked = []

    def times_out(_conn, *, rows):
        asked.append(rows)
        raise psycopg.errors.QueryCanceled

    monkeypatch.setattr(rollups, "roll_up_new_trail_rows", times_out)
    step = make_step()
    for _ in range(2):
        with pytest.raises(psycopg.errors.QueryCanceled):
            step()
    assert asked == [250_000, 62_500]


@pytest.mark.slow
def test_running_worker_updates_the_rollups(
    db: Connection[Any], db_url: str, settings: MakeSettings, endpoint_keyring: Keyring
) -> None:
    with Receiver() as receiver, WorkerThread(Worker(settings(db_url))):
        subscribe(db, endpoint_keyring, receiver.url)
        db.execute("SELECT webhook_publish('a.b', '{}') FROM generate_series(1, 5)")
        eventually(lambda: delivered(db) == 5)
