"""A relayed event keeps its publish time, and a wrong source clock never makes that earlier."""

from datetime import UTC, datetime, timedelta

import pytest

from fencepost.relay.times import LocalAndSourceTime, estimate_publish_time
from support.factories import make_subscription, pass_time

HOUR = 3600


@pytest.mark.parametrize(
    ("offset_before", "offset_at_insert", "offset_now", "expected"),
    [
        pytest.param(0, 0, 0, 500, id="right"),
        pytest.param(-HOUR, -HOUR, -HOUR, 500, id="always behind"),
        pytest.param(HOUR, HOUR, HOUR, 500, id="always ahead"),
        pytest.param(-HOUR, -HOUR, 0, 500, id="corrected after the insert"),
        pytest.param(0, -HOUR, -HOUR, 500, id="set back before the insert"),
        pytest.param(0, 0, -HOUR, 900, id="set back after it"),
        pytest.param(0, HOUR, HOUR, 900, id="set forward before it"),
    ],
)
def test_estimated_publish_time_is_never_too_early_under_clock_skew(
    offset_before, offset_at_insert, offset_now, expected
):
    caught_up, read = (
        LocalAndSourceTime(100, 100 + offset_before),
        LocalAndSourceTime(900, 900 + offset_now),
    )
    assert estimate_publish_time(500 + offset_at_insert, read=read, caught_up=caught_up) == expected


def recipients(ours, records):
    ours.fan_out()
    return records.value(
        "SELECT coalesce(array_agg(subscription_id), '{}') FROM webhook_deliveries"
    )


def test_an_endpoint_that_was_added_while_a_row_waited_does_not_get_it(app, ours, relay, records):
    ours.report(relay)
    earlier = make_subscription(records.conn)
    app.insert()
    make_subscription(records.conn, created_at=datetime.now(UTC) + timedelta(seconds=0.5))
    ours.drain(ours.take_over(relay))
    pass_time(records.conn, 1)  # or that time would be taken for one of a fast clock
    assert recipients(ours, records) == [earlier]


def test_backlog_row_keeps_its_publish_time(app, ours):
    id_ = app.insert(published_at=datetime.now(UTC) - timedelta(hours=3))
    ours.add(app.url)
    ours.drain(ours.relay())
    assert round((datetime.now(UTC) - ours.event(id_).created_at) / timedelta(minutes=1)) == 180


@pytest.mark.parametrize("stamp", ["1970-01-01", "2999-01-01", "-infinity", "infinity"])
@pytest.mark.parametrize("is_taken_over", [False, True])
def test_a_wrong_time_makes_no_endpoint_miss_the_event(
    app, ours, relay, records, stamp, is_taken_over
):
    subscription = make_subscription(records.conn)
    ours.drain(relay)
    id_ = app.insert(published_at=stamp)
    ours.drain(ours.take_over(relay) if is_taken_over else relay)
    assert recipients(ours, records) == [subscription]
    assert abs(ours.event(id_).created_at - datetime.now(UTC)) < timedelta(minutes=1)
