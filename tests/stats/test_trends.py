"""The backlog's history follows from the rollups, and its trend from the last minutes."""

from datetime import timedelta

import pytest

from fencepost.stats.figures import HOUR, MINUTE, DeliveryMetrics, DurationKind, TimeWindow
from fencepost.stats.trends import MAX_BACKLOG_COUNTED, BacklogTrend, past_backlog_sizes
from fencepost.store.statistics.figures import read_counters_and_histograms
from fencepost.store.statistics.trends import read_backlog_trend
from support.factories import stop_time
from support.records import Records, add_minute
from support.transitions import roll


def test_rollups_add_up_to_the_backlog_after_every_kind_of_transition(records: Records) -> None:
    sub = records.subscription().id
    now = records.value("SELECT fencepost_now()")
    sent, retried, dropped, lost, _ = records.deliveries(sub, 5)
    revived, dead_lettered = records.dead(sub, 2)
    moves = [
        (lambda: records.send(sent, 200), 4),
        (lambda: records.send(retried, 503), 4),
        (lambda: records.send_again(retried), 4),
        (lambda: records.send_again(sent), 5),
        (lambda: records.send_again(revived), 6),
        (lambda: records.discard(dead_lettered), 6),
        (lambda: records.discard(dropped), 5),
        (lambda: records.send_again(dropped), 6),
        (lambda: records.attempt(records.claim(lost)), 6),
        (lambda: records.expire(lost), 6),
    ]
    for move, size in moves:
        move()
        roll(records.conn)
        figures = read_counters_and_histograms(
            records.conn, TimeWindow(now - HOUR, now + HOUR), of=(DurationKind.PARKED,)
        )
        assert (figures.backlog_growth, read_backlog_trend(records.conn).size) == (size, size)


def test_each_subscription_has_its_own_trend(records: Records) -> None:
    now = records.value("SELECT date_trunc('minute', fencepost_now())")
    draining, filling = (records.subscription(name).id for name in ("draining", "filling"))
    records.deliveries(draining, 20)
    records.deliveries(filling, 10)
    stop_time(records.conn, now)
    records.conn.execute("UPDATE webhook_rollup_progress SET as_of = %s", (now,))
    add_minute(records, draining, now - MINUTE, received=5, delivered=30)
    add_minute(records, filling, now - 2 * MINUTE, received=10)
    assert read_backlog_trend(records.conn, draining).in_words == (
        "shrinking by 5 a minute, empty in about 4 min"
    )
    assert read_backlog_trend(records.conn, filling) == BacklogTrend(10, 2)
    assert read_backlog_trend(records.conn, tenant="nobody") == BacklogTrend(0)
    stop_time(records.conn, now + HOUR)
    assert read_backlog_trend(records.conn, filling).in_words == "trend unknown"


@pytest.mark.parametrize(
    ("size", "recent", "words"),
    [
        (200, DeliveryMetrics(received=300_000, delivered=299_900), "steady"),
        (900, DeliveryMetrics(received=6_000), "growing by 1,200 a minute"),
        (MAX_BACKLOG_COUNTED + 1, DeliveryMetrics(delivered=500),
         "shrinking by 100 a minute, empty in more than 17 h"),
    ],
)  # fmt: skip
def test_a_trend_ignores_noise_and_admits_a_capped_count(
    size: int, recent: DeliveryMetrics, words: str
) -> None:
    assert BacklogTrend.from_recent_metrics(size, recent, timedelta(minutes=5)).in_words == words


def test_past_sizes_are_counted_back_from_now_and_never_negative() -> None:
    assert past_backlog_sizes(7, [5, -2, 1], is_capped=False) == [8, 6, 7]
    assert past_backlog_sizes(100, [0, 150, 50], is_capped=True) == [0, 150, 200]
    assert past_backlog_sizes(100, [0, 150, 50], is_capped=False) == [0, 50, 100]
