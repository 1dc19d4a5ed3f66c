"""Metrics and time series are the same whether rollups are stored by minute, hour or longer."""

import random
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import cycle, product
from typing import Any
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import psycopg
import pytest
from psycopg import Connection, sql

from fencepost.deliveries.timeline import SegmentKind, WaitReason
from fencepost.models import ErrorClass
from fencepost.stats.figures import (
    BUCKETS_PER_DURATION_KIND,
    COUNTER_ID_BY_DLQ_REASON,
    DAY,
    DURATION_KIND_BY_SEGMENT,
    DURATION_KIND_BY_WAIT_REASON,
    DURATION_KINDS_IN_SEGMENT,
    HOUR,
    MINUTE,
    OTHER_DLQ_REASON_COUNTER_ID,
    WEEK,
    DeliveryMetrics,
    DurationKind,
    TimeWindow,
    round_down_to_period,
)
from fencepost.stats.histograms import (
    FIRST_BUCKET_MAX_MS,
    LN_OF_BUCKET_GROWTH_FACTOR,
    OVERFLOW_BUCKET,
    Histogram,
    bucket_of_duration,
    representative_ms_of_bucket,
)
from fencepost.store.rows import read_database_time
from fencepost.store.statistics import rollups
from fencepost.store.statistics.figures import (
    NO_DURATIONS_OR_DLQ_REASONS,
    read_counters_and_histograms,
    read_metrics_by_subscription,
    read_metrics_time_series,
    read_rolled_up_until,
    read_rollup_checksum,
)
from support.factories import make_deliveries, make_subscription, pass_time
from support.stats import steps_of
from support.transitions import acting_as, deliver, roll

NOON = datetime(2026, 11, 30, 12, tzinfo=UTC)
KEEP = timedelta(days=30)


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


def add(
    db: Connection[Any], sub: UUID, at: datetime, *, delivered: int = 0, cells: dict[int, int]
) -> None:
    """Insert a one-minute rollup."""
    db.execute(
        "INSERT INTO webhook_rollups VALUES"
        " (%s, 1, %s, 0, 0, %s, 0, %s, 0, 0, 0, 0, 0, 0, 0, %s, %s)",
        (sub, at, delivered, delivered, list(cells), list(cells.values())),
    )


def fold(db: Connection[Any], before: datetime, *, keep: timedelta = KEEP) -> bool:
    with db.transaction(), acting_as(db, "worker"):
        assert rollups.try_lock_rollups(db)
        return rollups.compact_minutes_to_hours(db, before=before, keep=keep)


def kept(db: Connection[Any]) -> list[tuple[int, datetime]]:
    """Return the length in minutes and the start of every stored rollup."""
    return db.execute(
        "SELECT minutes, starts_at FROM webhook_rollups"
        " UNION SELECT minutes, starts_at FROM webhook_rollup_sums ORDER BY 1, 2"
    ).fetchall()


def in_flight(ms: float) -> int:
    return DurationKind.IN_FLIGHT * BUCKETS_PER_DURATION_KIND + bucket_of_duration(ms)


def test_window_start_is_rounded_down_to_a_minute_and_its_end_is_exclusive(
    db: Connection[Any],
) -> None:
    sub = make_subscription(db)
    for n in range(4):
        add(db, sub, NOON + n * MINUTE, delivered=10**n, cells={in_flight(5): 1})
    window = TimeWindow(NOON + timedelta(seconds=90), NOON + 3 * MINUTE)
    assert read_counters_and_histograms(db, window, sub).delivered == 110
    assert read_counters_and_histograms(db, TimeWindow(NOON, NOON), sub) == DeliveryMetrics()
    assert (
        read_counters_and_histograms(db, TimeWindow(NOON, NOON + MINUTE), uuid4())
        == DeliveryMetrics()
    )


def test_compacting_minutes_to_hours_keeps_the_totals(db: Connection[Any]) -> None:
    subs = [make_subscription(db), make_subscription(db)]
    chance = random.Random(7)
    for sub in subs:
        for n in chance.sample(range(180), 100):
            cells = {in_flight(10**e): chance.randint(1, 9) for e in range(4)}
            add(db, sub, NOON + n * MINUTE, delivered=n, cells=cells)
    window = TimeWindow(NOON, NOON + 3 * HOUR)
    before = read_metrics_by_subscription(db, window, subs)
    assert fold(db, NOON + 2 * HOUR)
    assert {at for minutes, at in kept(db) if minutes == 60} == {NOON, NOON + HOUR}
    assert min(at for minutes, at in kept(db) if minutes == 1) >= NOON + 2 * HOUR
    assert read_metrics_by_subscription(db, window, subs) == before
    # A late commit is added to its minute, and the next compaction merges it into the hour.
    add(db, subs[0], NOON + 5 * MINUTE, delivered=1000, cells={in_flight(1): 1, 3: 1})
    late = read_counters_and_histograms(db, window, subs[0])
    assert late.delivered == before[subs[0]].delivered + 1000
    assert late.dead_letters_by_reason == {"tls": 1}
    assert fold(db, NOON + 2 * HOUR)
    assert read_counters_and_histograms(db, window, subs[0]) == late
    assert (1, NOON + 5 * MINUTE) not in kept(db)


def test_compaction_runs_in_batches_and_deletes_expired_hours(
    db: Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollups, "COMPACTION_BATCH_SIZE", 25)
    sub = make_subscription(db)
    for n in range(60):
        add(db, sub, NOON + n * MINUTE, delivered=1, cells={in_flight(3): 2})
    window = TimeWindow(NOON, NOON + HOUR)
    assert [fold(db, NOON + HOUR) for _ in range(3)] == [False, False, True]
    found = read_counters_and_histograms(db, window, sub)
    assert (found.delivered, found.duration_histogram(DurationKind.IN_FLIGHT).total_count) == (
        60,
        120,
    )
    assert kept(db) == [(60, NOON)]
    assert fold(db, NOON + KEEP)
    assert kept(db) == [(60, NOON)]
    assert fold(db, NOON + KEEP + HOUR)
    assert kept(db) == []


def test_compaction_is_due_once_an_hour(db: Connection[Any]) -> None:
    before = rollups.read_rollup_progress(db).fold_before
    assert before is not None
    fold(db, before)
    assert rollups.read_rollup_progress(db).fold_before is None
    pass_time(db, 3600)
    assert rollups.read_rollup_progress(db).fold_before == before + HOUR


def sum_up(db: Connection[Any]) -> list[datetime]:
    """Write the sums of each finished day, as a worker does, and return those days."""
    done: list[datetime] = []
    while (day := rollups.read_rollup_progress(db).whole_day) is not None:
        with db.transaction(), acting_as(db, "worker"):
            assert rollups.try_lock_rollups(db)
            rollups.write_sums_ending_with_day(db, day)
        done.append(day)
    return done


def scatter(db: Connection[Any], subs: list[UUID], chance: random.Random) -> None:
    """Add 600, 60 and 3 random minutes over ten weeks to the three subscriptions."""
    for sub, count in zip(subs, (600, 60, 3), strict=True):
        for n in chance.sample(range(10 * 7 * 1440), count):
            cells = {in_flight(10 ** chance.randint(0, 4)): chance.randint(1, 9), 8: 1}
            add(db, sub, NOON + n * MINUTE, delivered=chance.randint(0, 99), cells=cells)
    for (at,) in db.execute("SELECT DISTINCT starts_at FROM webhook_rollups").fetchall():
        add(db, rollups.ALL_SUBSCRIPTIONS_ID, at, cells={})


def windows(chance: random.Random) -> Iterator[TimeWindow]:
    """Yield random windows of whole hours, whose totals compaction cannot change."""
    for _ in range(30):
        first, last = sorted(chance.sample(range(-5, 10 * 7 * 24 + 5), 2))
        yield TimeWindow(NOON + first * HOUR, NOON + last * HOUR)


@pytest.fixture
def subs(db: Connection[Any]) -> list[UUID]:
    return [make_subscription(db) for _ in range(3)]


@pytest.mark.slow
def test_every_window_is_the_sum_of_its_minutes(db: Connection[Any], subs: list[UUID]) -> None:
    chance = random.Random(13)
    scatter(db, subs, chance)
    asked = list(windows(chance))
    told = [read_metrics_by_subscription(db, window, subs) for window in asked]
    assert fold(db, NOON + 10 * WEEK, keep=10 * WEEK)
    assert [read_metrics_by_subscription(db, window, subs) for window in asked] == told
    days = sum_up(db)
    assert days == [round_down_to_period(NOON, DAY) + n * DAY for n in range(70)]
    assert {minutes for minutes, _ in kept(db)} == {60, 1440, 10080, 40320}
    assert [read_metrics_by_subscription(db, window, subs) for window in asked] == told
    zones = cycle((UTC, ZoneInfo("America/Los_Angeles"), ZoneInfo("Pacific/Auckland")))
    for window, step in product(asked, (HOUR, DAY, 2 * DAY, WEEK, 4 * WEEK)):
        steps = steps_of(window, step, next(zones))
        course = read_metrics_time_series(db, steps, subs[0])
        assert course.whole == read_counters_and_histograms(db, window, subs[0])
        for exact, (_, figures) in zip(steps.windows[:3], course.steps, strict=False):
            assert figures == read_counters_and_histograms(db, exact, subs[0])


@pytest.mark.slow
def test_late_rollup_is_counted_in_every_window_that_covers_it(
    db: Connection[Any], subs: list[UUID]
) -> None:
    chance = random.Random(14)
    scatter(db, subs, chance)
    before = NOON + 10 * WEEK
    assert fold(db, before, keep=10 * WEEK)
    days = sum_up(db)
    asked = list(windows(chance))
    told = [read_metrics_by_subscription(db, window, subs) for window in asked]
    late = NOON + timedelta(days=30, minutes=7)
    add(db, subs[0], late, delivered=1000, cells={in_flight(1): 1})
    # Check as a minute, after compaction has dropped its day's sum, and with the sums rewritten.
    for turn in (None, lambda: fold(db, before, keep=10 * WEEK), lambda: sum_up(db) == days[30:]):
        assert turn is None or turn()
        for window, was in zip(asked, told, strict=True):
            found = read_metrics_by_subscription(db, window, subs)
            is_in = window.since <= late < window.until
            assert found[subs[0]].delivered == was[subs[0]].delivered + 1000 * is_in
            assert found[subs[1]] == was[subs[1]]


@pytest.mark.slow
def test_expired_rollups_are_counted_in_no_window(db: Connection[Any], subs: list[UUID]) -> None:
    chance = random.Random(15)
    scatter(db, subs, chance)
    assert fold(db, NOON + 10 * WEEK, keep=10 * WEEK)
    sum_up(db)
    assert fold(db, NOON + 10 * WEEK)
    first = NOON + 10 * WEEK - KEEP
    assert min(at for minutes, at in kept(db) if minutes == 60) >= first
    assert all(at + minutes * MINUTE > first for minutes, at in kept(db))
    for window in windows(chance):
        (hours,) = db.execute(
            "SELECT coalesce(sum(delivered), 0) FROM webhook_rollups"
            " WHERE minutes = 60 AND subscription_id = %s AND starts_at >= %s AND starts_at < %s",
            (subs[0], window.since, window.until),
        ).fetchone() or (None,)
        assert read_counters_and_histograms(db, window, subs[0]).delivered == hours


def test_time_series_has_every_step_and_adds_up_to_its_window(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    add(db, sub, NOON, delivered=1, cells={in_flight(1): 1})
    add(db, sub, NOON + 4 * MINUTE, delivered=2, cells={in_flight(100): 2})
    add(db, sub, NOON + 14 * MINUTE, delivered=4, cells={in_flight(5): 4, 9: 4})
    window = TimeWindow(NOON + timedelta(seconds=5), NOON + timedelta(minutes=14, seconds=1))
    found = read_metrics_time_series(db, steps_of(window, 5 * MINUTE), sub)
    assert [(at, one.delivered) for at, one in found.steps] == [
        (NOON, 3), (NOON + 5 * MINUTE, 0), (NOON + 10 * MINUTE, 4),
    ]  # fmt: skip
    assert found.steps[0][1].duration_histogram(DurationKind.IN_FLIGHT) == Histogram.from_durations(
        [1, 100, 100]
    )
    assert found.steps[2][1].dead_letters_by_reason == {"http_5xx": 4}
    assert found.whole == read_counters_and_histograms(db, window, sub)
    assert found.whole.delivered == 7
    assert found.whole.duration_histogram(DurationKind.IN_FLIGHT).total_count == 7
    assert fold(db, NOON + HOUR)
    folded = read_metrics_time_series(db, steps_of(window, 5 * MINUTE), sub)
    assert [one.delivered for _, one in folded.steps] == [7, 0, 0]
    assert folded.whole == found.whole == read_counters_and_histograms(db, window, sub)


def test_first_step_of_a_time_series_is_clipped_to_the_window(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    for n in range(8):
        add(db, sub, NOON + n * MINUTE, delivered=10**n, cells={in_flight(5): 1, 9: 1})
    window = TimeWindow(NOON + 3 * MINUTE, NOON + 8 * MINUTE)
    for of in (DURATION_KINDS_IN_SEGMENT[SegmentKind.IN_FLIGHT], ()):
        found = read_metrics_time_series(db, steps_of(window, 5 * MINUTE), sub, of=of)
        assert [one.delivered for _, one in found.steps] == [11000, 11100000]
        assert found.whole == read_counters_and_histograms(db, window, sub, of=of)
        assert found.whole.delivered == 11111000
        assert found.whole.dead_letters_by_reason == {"http_5xx": 5}
    counters = read_counters_and_histograms(db, window, sub, of=NO_DURATIONS_OR_DLQ_REASONS)
    assert counters == replace(found.whole, cells={})
    early = TimeWindow(NOON + 3 * MINUTE, NOON + 4 * MINUTE)
    alone = read_metrics_time_series(db, steps_of(early, 5 * MINUTE), uuid4())
    assert (alone.whole, alone.steps) == (DeliveryMetrics(), [(NOON, DeliveryMetrics())])


def test_checksum_changes_only_with_rollups_inside_the_window(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    window = TimeWindow(NOON, NOON + HOUR)
    seen = [read_rollup_checksum(db, window, sub)]
    for at in (NOON, NOON + MINUTE):
        add(db, sub, at, cells={in_flight(5): 1})
        seen.append(read_rollup_checksum(db, window, sub))
    db.execute("UPDATE webhook_rollups SET counts = '{2}' WHERE starts_at = %s", (NOON,))
    seen.append(read_rollup_checksum(db, window, sub))
    assert len(set(seen)) == 4
    add(db, sub, NOON + HOUR, cells={})
    assert read_rollup_checksum(db, window, sub) == seen[-1]


def test_only_the_durations_that_are_asked_for_are_read(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    waiting = DurationKind.WAITING_WORKER * BUCKETS_PER_DURATION_KIND + 5
    add(db, sub, NOON, delivered=1, cells={8: 1, waiting: 2, in_flight(5): 3})
    window = TimeWindow(NOON, NOON + MINUTE)
    found = read_counters_and_histograms(
        db, window, sub, of=DURATION_KINDS_IN_SEGMENT[SegmentKind.WAITING]
    )
    assert [one.kind for one in found.percentiles_by_timeline_segment()] == ["waiting"]
    assert [(one.kind, one.count) for one in found.percentiles_by_wait_reason()] == [("worker", 2)]
    assert (found.delivered, found.dead_letters_by_reason) == (1, {"http_4xx": 1})


def test_overall_metrics_are_the_sum_of_all_subscriptions(db: Connection[Any]) -> None:
    subs = [make_subscription(db) for _ in range(3)]
    for n, sub in enumerate(subs):
        deliver(db, make_deliveries(db, sub, n + 1))
    roll(db)
    now = read_database_time(db)
    window = TimeWindow(now - HOUR, now + HOUR)
    with db.transaction(), acting_as(db, "dashboard"):
        each = read_metrics_by_subscription(db, window, subs)
        whole = read_counters_and_histograms(db, window)
        assert now - read_rolled_up_until(db) < MINUTE
    assert [each[sub].delivered for sub in subs] == [1, 2, 3]
    assert whole.delivered == 6
    for parts in DURATION_KINDS_IN_SEGMENT.values():
        merged = sum((each[sub].duration_histogram(*parts) for sub in subs), Histogram())
        assert merged == whole.duration_histogram(*parts)


def test_postgresql_and_python_agree_on_buckets(db: Connection[Any]) -> None:
    query = sql.SQL(
        "SELECT least({last}, ceil(ln(greatest(1, ms / {smallest})) / {log_gamma}))::integer"
        " FROM unnest(%s::double precision[]) AS ms"
    ).format(
        last=OVERFLOW_BUCKET, smallest=FIRST_BUCKET_MAX_MS, log_gamma=LN_OF_BUCKET_GROWTH_FACTOR
    )
    chance = random.Random(3)
    durations = [0.0, FIRST_BUCKET_MAX_MS, 1e300, *map(representative_ms_of_bucket, range(800))]
    durations += [10 ** chance.uniform(-4, 12) for _ in range(2000)]
    found = [row[0] for row in db.execute(query, (durations,))]
    assert found == [bucket_of_duration(ms) for ms in durations]


def test_counter_ids_and_duration_kinds_are_complete_and_unique() -> None:
    assert set(COUNTER_ID_BY_DLQ_REASON) == set(ErrorClass)
    assert (
        len({OTHER_DLQ_REASON_COUNTER_ID, *COUNTER_ID_BY_DLQ_REASON.values()})
        == len(COUNTER_ID_BY_DLQ_REASON) + 1
    )
    assert max(COUNTER_ID_BY_DLQ_REASON.values()) < BUCKETS_PER_DURATION_KIND
    assert set(DURATION_KIND_BY_WAIT_REASON) == set(WaitReason)
    assert set(DURATION_KIND_BY_SEGMENT) == set(SegmentKind) - {SegmentKind.FENCED}
    shown = [measure for parts in DURATION_KINDS_IN_SEGMENT.values() for measure in parts]
    assert sorted(shown) == sorted(DurationKind)
