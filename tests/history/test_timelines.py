"""``read_detailed_delivery``: a delivery's timeline, its pages, and what the delivery waits for."""

from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from psycopg import Connection

from fencepost.errors import NotFoundError
from fencepost.store.history.timelines import TRAIL_ROWS_PER_PAGE, read_detailed_delivery
from fencepost.store.schema_version import head_revision
from support.factories import make_deliveries, make_subscription
from support.transitions import deliver, fail


def test_detailed_delivery_has_the_whole_trail_and_an_explanation(db: Connection[Any]) -> None:
    ids = make_deliveries(db, make_subscription(db, name="shop"))
    fail(db, ids, delay=0)
    deliver(db, ids)
    story = read_detailed_delivery(db, ids[0])
    assert len(story.timeline.rows) == story.delivery.seq
    assert story.explanation.state.startswith("shop answered ")
    assert (story.older_trail_cursor, story.newer_trail_cursor) == (None, None)
    assert not story.about.is_sending_paused
    with pytest.raises(NotFoundError):
        read_detailed_delivery(db, uuid4())


def test_trail_pages_run_from_newest_to_oldest_and_cover_the_timeline(db: Connection[Any]) -> None:
    ids = make_deliveries(db, make_subscription(db))
    for _ in range(3):
        fail(db, ids, delay=0)
    whole = read_detailed_delivery(db, ids[0])
    story = read_detailed_delivery(db, ids[0], limit=5)
    assert story.timeline.rows == whole.timeline.rows[-5:]
    assert story.newer_trail_cursor is None
    told = list(story.timeline.segments)
    while story.older_trail_cursor is not None:
        story = read_detailed_delivery(db, ids[0], before=story.older_trail_cursor, limit=5)
        assert story.newer_trail_cursor is not None
        told = [*story.timeline.segments, *told]
    assert story.timeline.rows[0].seq == 1
    settled = [each for each in told if not each.is_open]
    assert settled == [each for each in whole.timeline.segments if not each.is_open]
    assert (
        read_detailed_delivery(db, ids[0], limit=TRAIL_ROWS_PER_PAGE).timeline.rows
        == whole.timeline.rows
    )


def test_out_of_range_trail_cursor_gives_an_empty_page_or_the_first_row(
    db: Connection[Any],
) -> None:
    ids = make_deliveries(db, make_subscription(db))
    beyond = read_detailed_delivery(db, ids[0], before=10**6, limit=5)
    assert beyond.timeline.rows == ()
    assert (beyond.older_trail_cursor, beyond.newer_trail_cursor) == (None, None)
    first = read_detailed_delivery(db, ids[0], before=1, limit=5)
    assert [row.seq for row in first.timeline.rows] == [1]


def test_only_running_workers_with_a_recent_heartbeat_are_counted(db: Connection[Any]) -> None:
    ids = make_deliveries(db, make_subscription(db))
    assert read_detailed_delivery(db, ids[0]).about.last_beat is None
    for name, age, state in (("a", 1, "running"), ("b", 40, "running"), ("c", 1, "stopped")):
        db.execute(
            "INSERT INTO webhook_workers (worker_id, node, version, transport, concurrency, state,"
            " beat_at, revision)"
            " VALUES (%s, 'n', '1', 'requests', 1, %s, fencepost_now() - %s, %s)",
            (name, state, timedelta(seconds=age), head_revision()),
        )
    about = read_detailed_delivery(db, ids[0]).about
    assert about.workers == 1
    assert about.last_beat is not None


def test_ordered_delivery_names_the_delivery_that_it_waits_for(db: Connection[Any]) -> None:
    sub = make_subscription(db)
    (first,), (second,) = (
        make_deliveries(db, sub),
        make_deliveries(db, sub, due="fencepost_now() + '1 h'"),
    )
    db.execute("UPDATE webhook_deliveries SET is_ordered = true")
    assert read_detailed_delivery(db, first).about.behind is None
    assert read_detailed_delivery(db, second).about.behind == first
    deliver(db, [first])
    assert read_detailed_delivery(db, second).about.behind is None
