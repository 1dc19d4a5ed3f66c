"""Rollups count each trail row once, in any commit order and with any number of workers."""

import random
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.timeline import WaitReason
from fencepost.stats.figures import (
    DURATION_KINDS_IN_SEGMENT,
    DeliveryMetrics,
    DurationKind,
    TimeWindow,
)
from fencepost.stats.histograms import FIRST_BUCKET_MAX_MS, MAX_RELATIVE_ERROR, Histogram
from fencepost.store.rows import read_database_time
from fencepost.store.sending.leases import reclaim_expired_leases
from fencepost.store.statistics.figures import (
    read_counters_and_histograms,
    read_metrics_by_subscription,
)
from fencepost.store.statistics.rollups import (
    RollupBatchResult,
    read_rollup_progress,
    roll_up_new_trail_rows,
    try_lock_rollups,
)
from support.factories import make_deliveries, make_subscription, pass_time
from support.outcomes import read_stored
from support.stats import read_time_window_stats
from support.trails import ExpectedStats, Walker, expected_stats, insert
from support.transitions import ALL_ROWS, attempt, dead_letter, deliver, fail, roll

SHARES = (0.5, 0.95, 0.99, 1.0)
Connect = Callable[[], Connection[Any]]


@pytest.fixture
def connect(superuser_url: str) -> Iterator[Connect]:
    made: list[Connection[Any]] = []

    def make() -> Connection[Any]:
        made.append(psycopg.connect(superuser_url, autocommit=True))
        return made[-1]

    yield make
    for connection in made:
        connection.close()


@pytest.fixture
def db(connect: Connect) -> Connection[Any]:
    connection = connect()
    connection.execute("UPDATE webhook_rollup_progress SET begun_at = '2020-01-01'")
    return connection


def figures(conn: Connection[Any], sub: UUID | None = None) -> DeliveryMetrics:
    now = read_database_time(conn)
    window = TimeWindow(now - timedelta(days=365), now + timedelta(days=365))
    return read_counters_and_histograms(conn, window, sub)


def agree(found: DeliveryMetrics, expected: ExpectedStats) -> None:
    """Compare counts exactly, percentiles within the stated error."""
    for name, count in expected.counts.items():
        assert getattr(found, name) == count, name
    assert found.dead_letters_by_reason == dict(expected.dead)
    for kind, measures in DURATION_KINDS_IN_SEGMENT.items():
        compare(found.duration_histogram(*measures), expected, kind)
    for reason in WaitReason:
        if reason is not WaitReason.PAUSED:
            measure = DurationKind[f"WAITING_{reason.upper()}"]
            compare(found.duration_histogram(measure), expected, f"waiting_{reason}")


def compare(histogram: Histogram, expected: ExpectedStats, kind: str) -> None:
    assert histogram.total_count == len(expected.durations[kind]), kind
    for share in SHARES if histogram.total_count else ():
        assert histogram.percentile(share) == pytest.approx(
            expected.nearest_rank(kind, share),
            rel=MAX_RELATIVE_ERROR * (1 + 1e-6),
            abs=FIRST_BUCKET_MAX_MS,
        ), (kind, share)


def walkers(db: Connection[Any], sub: UUID, count: int, chance: random.Random) -> list[Walker]:
    """Make deliveries without trails, on both sides of a border between partitions."""
    rows = db.execute(
        "INSERT INTO webhook_deliveries (id, event_id, subscription_id, event_type, current_state,"
        " seq, max_attempts, next_attempt_at)"
        " SELECT fencepost_uuid7(date_bin('1 day', fencepost_now(), 'epoch')"
        "                        + (n %% 2 - 1) * interval '1 ms'), gen_random_uuid(), %s, 'a.b',"
        "        'ENCRYPTED', 2, 5, fencepost_now() FROM generate_series(1, %s) AS n RETURNING id",
        (sub, count),
    ).fetchall()
    now = read_database_time(db)
    return [Walker(row[0], now - timedelta(days=9 * chance.random()), chance) for row in rows]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_rollups_match_the_trails_in_any_commit_order(
    db: Connection[Any], connect: Connect, seed: int
) -> None:
    chance = random.Random(seed)
    subs = [make_subscription(db), make_subscription(db)]
    of_each = {sub: walkers(db, sub, 25, chance) for sub in subs}
    everyone = of_each[subs[0]] + of_each[subs[1]]
    late: dict[UUID, Connection[Any]] = {}
    idle = [connect() for _ in range(6)]
    for turn in range(700):
        free = [one for one in everyone if one.id not in late]
        walker = chance.choice(free)
        if idle and chance.random() < 0.1:  # its transaction goes on for a while
            slow = late[walker.id] = idle.pop()
            slow.execute("BEGIN")
            if chance.random() < 0.5:
                slow.execute("SAVEPOINT inner_one")
            insert(slow, walker.step())
        else:
            with db.transaction():
                insert(db, walker.step())
        if late and chance.random() < 0.1:
            done = late.pop(chance.choice(list(late)))
            done.execute("COMMIT")
            idle.append(done)
        if turn % 50 == 25:
            roll(db, chance.choice([3, 20, ALL_ROWS]))
    for slow in late.values():
        slow.execute("COMMIT")
    while not roll(db, 100).is_caught_up:
        pass
    for sub, made in of_each.items():
        agree(figures(db, sub), expected_stats(db, (one.id for one in made)))
    agree(figures(db), expected_stats(db, (one.id for one in everyone)))


def test_first_try_success_is_counted_however_batches_split_its_trail(db):
    sub, chance = make_subscription(db), random.Random(1)
    ids = [one.id for one in walkers(db, sub, 16, chance)]
    details = {"RECEIVED": "{}", "ENCRYPTED": "{}", "LEASED": '{"waited_for": "rate"}'}
    details |= {"ATTEMPTED": '{"attempt": 1}', "DELIVERED": "{}"}
    start = read_database_time(db) - timedelta(hours=1)
    for run in range(5):
        for cuts, id_ in enumerate(ids):  # one bit for each gap between two rows
            for n, (state, detail) in enumerate(details.items()):
                if (cuts % 2**n).bit_count() == run:
                    db.execute(
                        "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail,"
                        " created_at) VALUES (%s, %s, %s, %s, %s)",
                        (id_, n + 1, state, detail, start + timedelta(seconds=3**n * (cuts + 1))),
                    )
        roll(db)
    assert figures(db, sub).first_delivered == len(ids)
    agree(figures(db, sub), expected_stats(db, ids))


def test_a_commit_that_comes_late_is_added_to_its_own_minute(
    db: Connection[Any], connect: Connect
) -> None:
    sub = make_subscription(db)
    ids = make_deliveries(db, sub, 2)
    roll(db)
    slow = connect()
    slow.execute("BEGIN")
    (late,) = ids[:1]
    slow.execute("SELECT FROM webhook_deliveries WHERE id = %s FOR UPDATE", (late,))
    began = read_database_time(slow)
    fail_late(slow, late)
    deliver(db, ids[1:])
    pass_time(db, 7200)  # two hours on, many transactions later
    for _ in range(20):
        make_deliveries(db, sub)
        roll(db)
    assert (figures(db, sub).failed, figures(db, sub).delivered) == (0, 1)
    assert read_rollup_progress(db).pending
    slow.execute("COMMIT")
    roll(db)
    assert not read_rollup_progress(db).pending
    then = TimeWindow(began, began + timedelta(minutes=2))
    found = read_counters_and_histograms(db, then, sub)
    assert (found.failed, found.attempts, found.retries) == (1, 2, 0)
    roll(db)
    assert figures(db, sub).failed == 1


def fail_late(conn: Connection[Any], late: UUID) -> None:
    """Write the trail rows of a failed attempt in the caller's open transaction."""
    conn.execute(
        "INSERT INTO webhook_delivery_attempts (delivery_id, seq, state, detail)"
        " VALUES (%(id)s, 3, 'LEASED', NULL), (%(id)s, 4, 'ATTEMPTED', '{\"attempt\": 1}'),"
        "        (%(id)s, 5, 'FAILED', '{\"class\": \"dns\"}'), (%(id)s, 6, 'RETRIED', NULL)",
        {"id": late},
    )


def test_rolled_back_trail_rows_are_not_counted(db: Connection[Any], connect: Connect) -> None:
    (id_,) = make_deliveries(db, sub := make_subscription(db))
    slow = connect()
    slow.execute("BEGIN")
    fail_late(slow, id_)
    roll(db)
    slow.execute("ROLLBACK")
    roll(db)
    assert (figures(db, sub).failed, read_rollup_progress(db).pending) == (0, [])


def test_only_one_of_two_concurrent_workers_rolls_up(db: Connection[Any], connect: Connect) -> None:
    deliver(db, make_deliveries(db, sub := make_subscription(db), 3))
    other = connect()
    with db.transaction():
        assert try_lock_rollups(db)
        roll_up_new_trail_rows(db, rows=ALL_ROWS)
        with other.transaction():
            assert not try_lock_rollups(other)
        assert figures(other, sub).delivered == 0
    roll(other)
    assert figures(other, sub).delivered == 3


def test_batch_lost_in_a_crash_is_counted_by_the_next_run(
    db: Connection[Any], connect: Connect
) -> None:
    deliver(db, make_deliveries(db, sub := make_subscription(db), 3))
    dying = connect()
    dying.execute("BEGIN")
    assert try_lock_rollups(dying)
    assert roll_up_new_trail_rows(dying, rows=ALL_ROWS).rows == 15
    db.execute("SELECT pg_terminate_backend(%s, 5000)", (dying.info.backend_pid,))
    with pytest.raises(psycopg.OperationalError):
        dying.execute("COMMIT")
    assert figures(db, sub).delivered == 0
    roll(db)
    assert figures(db, sub).delivered == 3


def test_run_without_new_trail_rows_changes_no_metrics(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    assert roll(db).is_caught_up
    assert figures(db, sub) == figures(db) == DeliveryMetrics()
    assert figures(db).percentiles_by_timeline_segment() == ()
    deliver(db, make_deliveries(db, sub))
    roll(db)
    before = figures(db)
    again = roll(db)
    assert (again.rows, again.is_caught_up, figures(db)) == (0, True, before)


def test_a_backlog_is_counted_in_parts(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    roll(db)
    for _ in range(10):
        deliver(db, make_deliveries(db, sub))
    assert not roll(db, 12).is_caught_up
    counted = figures(db, sub).received
    assert 0 < counted < 10
    runs: Sequence[RollupBatchResult] = [roll(db, 12)]
    while not runs[-1].is_caught_up:
        runs = [*runs, roll(db, 12)]
    assert len(runs) > 1
    assert figures(db, sub).delivered == 10


def test_each_attempt_and_backoff_is_a_separate_histogram_sample(db: Connection[Any]) -> None:
    ids = make_deliveries(db, sub := make_subscription(db))
    for turn in range(3):
        pass_time(db, turn * 10)
        fail(db, ids, delay=5)
    pass_time(db, 30)
    deliver(db, ids)
    roll(db)
    found = figures(db, sub)
    assert found.duration_histogram(DurationKind.IN_FLIGHT).total_count == 4
    assert found.duration_histogram(DurationKind.SLEEPING).total_count == 3
    assert found.duration_histogram(DurationKind.TOTAL).total_count == 1
    assert (found.ended, found.retries, found.first_delivered) == (4, 3, 0)
    assert (found.retry_rate, found.first_try_rate, found.tries_per_delivery) == (
        0.75,
        0,
        4,
    )
    agree(found, expected_stats(db, ids))


def test_lease_expiries_and_fenced_writes_are_counted(db: Connection[Any]) -> None:
    sub, other = make_subscription(db), make_subscription(db)
    ids = make_deliveries(db, sub, 2)
    attempt(db, ids)
    roll(db)
    pass_time(db, 60)
    reclaim_expired_leases(db, worker_id="b-1")
    db.execute(
        "INSERT INTO webhook_fenced_writes (delivery_id, worker_id, fencing_token, would_write)"
        " VALUES (%s, 'a-1', 1, 'DELIVERED')",
        ids[:1],
    )
    roll(db)
    now = read_database_time(db)
    window = TimeWindow(now - timedelta(hours=1), now + timedelta(hours=1))
    found = read_metrics_by_subscription(db, window, [sub, other])
    assert (found[sub].lease_expiries, found[sub].fenced, found[sub].ended) == (2, 1, 2)
    assert found[other] == DeliveryMetrics()
    assert figures(db).fenced == 1


def test_rollups_continue_after_a_restore_into_another_cluster(db: Connection[Any]) -> None:
    """A dump brings higher transaction ids than the cluster has reached."""
    deliver(db, make_deliveries(db, sub := make_subscription(db)))
    db.execute("UPDATE webhook_rollup_progress SET upto = 2^40, outcomes_upto = 2^40")
    deliver(db, make_deliveries(db, sub))
    while not roll(db).is_caught_up:
        assert read_rollup_progress(db).upto < 1 << 40
    assert figures(db).delivered == 1
    deliver(db, make_deliveries(db, sub))
    roll(db)
    assert figures(db).delivered == read_stored(db).arrived == 2


def test_unread_rows_from_a_cluster_that_was_a_little_ahead_are_counted_once(db):
    roll(db)
    db.execute(
        "ALTER TABLE webhook_delivery_attempts"
        " ALTER written_in SET DEFAULT pg_current_xact_id()::text::bigint + 500"
    )
    dead_letter(db, make_deliveries(db, make_subscription(db), 3))
    for _ in range(4):
        roll(db)
    assert figures(db).dead == read_stored(db).failed == read_stored(db).deliveries == 3
    assert db.execute("SELECT FROM webhook_incidents WHERE failed > 3").rowcount == 0


def test_trail_rows_from_before_rollups_began_are_not_counted(db: Connection[Any]) -> None:
    ids = make_deliveries(db, make_subscription(db))
    db.execute("UPDATE webhook_rollup_progress SET begun_at = fencepost_now()")
    roll(db)
    assert figures(db) == DeliveryMetrics()
    deliver(db, ids)
    roll(db)
    assert (figures(db).received, figures(db).delivered) == (0, 1)
    assert figures(db).duration_histogram(DurationKind.WAITING_WORKER).total_count == 1


@pytest.mark.parametrize(
    "event_type", ["fencepost.test", "fencepost.test.a.b", "fencepost.dlq.growing"]
)
def test_test_events_and_alerts_count_in_no_figure(db, event_type):
    sub = make_subscription(db)
    deliver(db, make_deliveries(db, sub))
    roll(db)
    before = read_time_window_stats(db, sub=sub)
    assert before.figures.delivered == 1
    for end in (deliver, dead_letter, fail):
        end(db, make_deliveries(db, sub, 2, event_type=event_type))
    roll(db)
    for after in (read_time_window_stats(db, sub=sub), read_time_window_stats(db)):
        assert (after.figures, after.states) == (before.figures, before.states)
