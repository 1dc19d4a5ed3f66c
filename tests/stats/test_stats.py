"""``read_time_window_stats``: the counts, rates and durations of a time window."""

import random
from collections import defaultdict
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any
from uuid import UUID

import psycopg
import pytest
from psycopg import Connection

from fencepost.deliveries.filters import DeliveryFilter
from fencepost.deliveries.states import State
from fencepost.deliveries.timeline import build_timeline
from fencepost.shapes.convert import stats_json
from fencepost.stats.figures import DeliveryMetrics
from fencepost.stats.histograms import MAX_RELATIVE_ERROR
from fencepost.store.history import deliveries
from fencepost.store.history.deliveries import list_deliveries, read_trail
from fencepost.store.rows import read_database_time
from fencepost.store.statistics.figures import read_period_report, resolve_time_window
from fencepost.store.statistics.rollups import ALL_SUBSCRIPTIONS_ID
from support.factories import make_deliveries, make_subscription, pass_time
from support.postgres import rows_read
from support.stats import read_time_window_stats
from support.transitions import acting_as, dead_letter, deliver, fail, roll

ACTOR = "user dana"


@pytest.fixture
def db(superuser_url: str) -> Iterator[Connection[Any]]:
    with psycopg.connect(superuser_url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def sub(db: Connection[Any]) -> UUID:
    """A subscription with two first-try successes, one on retry, a dead letter and a discard."""
    sub = make_subscription(db)
    deliver(db, make_deliveries(db, sub, 2))
    second = make_deliveries(db, sub)
    fail(db, second, delay=15)
    pass_time(db, 20)
    deliver(db, second)
    dead_letter(db, make_deliveries(db, sub))
    (given_up,) = make_deliveries(db, sub)
    with db.transaction():
        deliveries.discard_delivery(db, given_up, actor=ACTOR)
    roll(db)
    return sub


@pytest.mark.usefixtures("sub")
def test_window_counts_states_outcomes_and_rates(db: Connection[Any]) -> None:
    with db.transaction(), acting_as(db, "dashboard"):
        found = read_time_window_stats(db)
    assert found.received == 5
    assert found.states == {
        **dict.fromkeys(State, 0), State.DELIVERED: 3, State.DLQ: 2,
    }  # fmt: skip
    figures = found.figures
    assert (figures.attempts, figures.delivered, figures.failed) == (5, 3, 2)
    assert (figures.dead, figures.discarded, figures.replayed) == (1, 1, 0)
    assert figures.dead_letters_by_reason == {"http_4xx": 1}
    assert figures.retry_rate == pytest.approx(1 / 5)
    assert figures.first_try_rate == pytest.approx(2 / 4)
    assert figures.tries_per_delivery == pytest.approx(5 / 4)
    assert (figures.lease_expiries, figures.fenced) == (0, 0)
    assert timedelta(0) <= found.window.length - timedelta(hours=24) < timedelta(minutes=1)
    assert found.window.until - found.as_of < timedelta(minutes=1)


def test_stats_can_be_filtered_by_subscription(db: Connection[Any], sub: UUID) -> None:
    other = make_subscription(db)
    deliver(db, make_deliveries(db, other))
    roll(db)
    found = read_time_window_stats(db, sub=other)
    assert (found.received, found.figures.attempts, found.figures.delivered) == (1, 1, 1)
    assert found.figures.dead == 0
    assert read_time_window_stats(db, sub=sub).received == 5
    assert read_time_window_stats(db).received == 6


@pytest.mark.usefixtures("sub")
def test_deliveries_outside_the_window_are_not_counted(db: Connection[Any]) -> None:
    pass_time(db, 7200)
    recent = read_time_window_stats(db, since=timedelta(hours=1))
    assert (recent.received, recent.figures) == (0, DeliveryMetrics())
    assert recent.figures.retry_rate is recent.figures.first_try_rate is None
    before = read_time_window_stats(db, until=timedelta(hours=1))
    assert (before.received, before.figures.attempts) == (5, 5)
    assert before.window.length == timedelta(hours=24, minutes=1)
    assert (
        read_time_window_stats(db, since=read_database_time(db) - timedelta(hours=3)).received == 5
    )


@pytest.mark.slow
def test_state_counts_match_the_deliveries_table_in_every_window(
    db: Connection[Any], sub: UUID
) -> None:
    chance, began = random.Random(21), read_database_time(db)
    subs = [sub, make_subscription(db)]
    for turn in range(60):
        fate = chance.choice((deliver, deliver, deliver, partial(fail, delay=10**7), dead_letter))
        fate(db, make_deliveries(db, chance.choice(subs), chance.randint(1, 3)))
        pass_time(db, 3000 * turn)
    roll(db)
    make_deliveries(db, sub, 2)  # not counted yet
    now = read_database_time(db)
    assert now - began > timedelta(hours=40)
    for _ in range(30):
        since, until = sorted(began + chance.random() * (now - began) for _ in range(2))
        for of in (None, *subs):
            stats = read_time_window_stats(db, sub=of, since=since, until=until)
            counted = db.execute(
                "SELECT current_state, count(*) FROM webhook_deliveries WHERE created_at >= %s"
                " AND created_at < %s AND coalesce(subscription_id = %s, true) GROUP BY 1",
                (stats.window.since, stats.window.until, of),
            ).fetchall()
            found = stats.states
            assert {state: count for state, count in found.items() if count} == dict(counted)


def test_segments_take_as_long_as_in_the_timelines(db: Connection[Any], sub: UUID) -> None:
    waiting = make_deliveries(db, sub)
    pass_time(db, 25)
    fail(db, waiting, delay=5)
    db.execute("UPDATE webhook_subscriptions SET state = 'paused', paused_reason = 'x'")
    pass_time(db, 60)
    db.execute(
        "UPDATE webhook_subscriptions SET state = 'active', paused_reason = NULL,"
        " resumed_at = fencepost_now()"
    )
    pass_time(db, 61)
    deliver(db, waiting)
    roll(db)
    expected: dict[str, list[int]] = defaultdict(list)
    now = read_database_time(db)
    for delivery in list_deliveries(db, DeliveryFilter()).rows:
        timeline = build_timeline(
            read_trail(db, delivery.id), delivery=delivery, fenced=(), now=now
        )
        for segment in timeline.segments:
            if not segment.is_open and segment.kind != "parked":
                expected[segment.kind].append(segment.duration_ms)
    found = {
        one.kind: one
        for one in read_time_window_stats(db).figures.percentiles_by_timeline_segment()
    }
    assert found.keys() == expected.keys() | {"total"}
    assert {"held", "sleeping", "waiting", "in_flight"} <= found.keys()
    for kind, durations in expected.items():
        assert found[kind].count == len(durations), kind
        longest = pytest.approx(max(durations), rel=MAX_RELATIVE_ERROR, abs=2)
        assert found[kind].max_ms == longest, kind
        assert found[kind].p50_ms <= found[kind].p95_ms <= found[kind].p99_ms <= found[kind].max_ms


def test_stats_json_has_the_window_states_and_percentiles(db: Connection[Any], sub: UUID) -> None:
    shown = stats_json(read_period_report(db, resolve_time_window(db), sub, None))
    assert shown["subscription_id"] == str(sub)
    assert shown["from"].endswith("Z")
    assert shown["states"]["DELIVERED"] == 3
    assert shown["dead_letter_reasons"] == {"http_4xx": 1}
    assert shown["waits"].keys() == {"worker"}
    assert set(shown["segments"]["in_flight"]) == {"count", "p50_ms", "p95_ms", "p99_ms", "max_ms"}


YEAR = """
    INSERT INTO webhook_deliveries
           (id, event_id, subscription_id, tenant, event_type, current_state, seq, attempt_count,
            last_error, dead_at, dead_reason, created_at, updated_at)
    SELECT fencepost_uuid7(at), fencepost_uuid7(at), %s, 'acme',
           CASE WHEN n %% 499 = 0 THEN 'fencepost.test' ELSE 'invoice.paid' END,
           CASE WHEN is_dead THEN 'DLQ' ELSE 'DELIVERED' END, 5, 1,
           CASE WHEN is_dead THEN 'http_4xx' END, CASE WHEN is_dead THEN at END,
           CASE WHEN is_dead THEN 'http_4xx' END, at, at
      FROM generate_series(1, 17000) n,
           LATERAL (SELECT now() - n * interval '30 minutes' AS at, n %% 10 = 0 AS is_dead) made
"""
HOURS = """
    INSERT INTO webhook_rollups
    SELECT whose, 60, date_trunc('hour', created_at), count(*), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
           '{}', '{}'
      FROM webhook_deliveries, unnest(%s) whose
     WHERE event_type = 'invoice.paid' AND created_at > now() - %s * interval '1 day'
     GROUP BY 1, 3
"""


@pytest.mark.slow
@pytest.mark.parametrize("days_of_rollups", [400, 30])
def test_a_year_is_counted_without_reading_its_deliveries(db, days_of_rollups):
    sub = make_subscription(db, tenant="acme")
    db.execute("ALTER TABLE webhook_deliveries DISABLE TRIGGER webhook_deliveries_legal_start")
    db.execute(YEAR, (sub,))
    db.execute(HOURS, ([sub, ALL_SUBSCRIPTIONS_ID], days_of_rollups))
    db.execute("UPDATE webhook_rollup_progress SET begun_at = '2000-01-01'")
    db.execute("VACUUM ANALYZE webhook_deliveries")
    truth = (
        "SELECT current_state, count(*) FROM webhook_deliveries WHERE event_type = %s GROUP BY 1"
    )
    expected = dict(db.execute(truth, ("invoice.paid",)).fetchall())
    for whose in ({}, {"sub": sub}, {"tenant": "acme"}):
        with db.transaction():
            before = rows_read(db, "webhook_deliveries")
            found = read_time_window_stats(db, since=timedelta(days=365), **whose).states
            after = rows_read(db, "webhook_deliveries")
        assert {state: count for state, count in found.items() if count} == expected
        assert after - before < 200, whose  # of 17,000, and 1,700 dead letters
